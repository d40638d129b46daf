"""Measure what the death of learners costs an elastic job and its alternatives, and what a step costs without one."""
