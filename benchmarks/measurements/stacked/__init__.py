"""Train many runs at once on one device, to find settings in which algorithms differ, for real learners to confirm.

All learners of all runs are one stacked network in one process. torch.func.vmap does each operation for all of them
together, so that many runs of a small model take hardly longer than one. Recipes, tasks, samples, initial weights,
pairings and schedules are those of real learners; only the communication is missing.
"""
