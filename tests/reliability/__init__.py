"""Tests of reliability: faults injected into training jobs, and a long run with random delays."""
