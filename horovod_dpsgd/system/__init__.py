"""Operating system helpers: files, processes, and resource limits."""
