"""Read the checkpoints of a fixed group: folders with one file for each rank, since their models differ.

    checkpoints/step-00001000/learner-003.pt, ..., manifest.json

The folder counts as a checkpoint only when all files are complete and on disk, and the manifest, written last, has the
size and the SHA-256 of each (as `sha256sum` prints it).
"""

from horovod_dpsgd.training.storage.checkpoints.checkpoint import mean_model, newest, read

__all__ = ["mean_model", "newest", "read"]
