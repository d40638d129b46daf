"""What the programs for images, speech and text share: start-up, options, data readers, the cache, LoRA and exports."""
