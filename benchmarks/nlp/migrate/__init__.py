"""How earlier releases have read text and built its models. See `horovod_dpsgd.training.migrate`."""
