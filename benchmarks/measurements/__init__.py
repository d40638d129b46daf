"""Measure the project's speed and quality beside its peers. benchmarks/README.md lists the commands."""
