"""The inside of a learner: how its ranks share one model, its gradients and its buffers."""
