"""Count what a step costs a simulated GPU and its host, beyond DDP with fused AdamW."""
