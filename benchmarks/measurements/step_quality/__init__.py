"""What a step with AdamW is worth, compared with one of DDP: a small Llama is trained from scratch."""
