"""The paper's measurements during training: gradient noise and the effective learning rate."""
