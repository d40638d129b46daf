"""Prove before training that a fixed group can use its folder, by saving, finding and deleting a tiny checkpoint.

Writing a file does not show that. A mount that caches its listings hides the folders that another host makes.
"""

import secrets
import shutil
from pathlib import Path

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_files import CheckpointError
from horovod_dpsgd.training.storage.checkpoints import checkpoint, search
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, folder_of

SHARED_ADVICE = "If it is a mounted bucket, turn off its cache of listings, or give each host a folder on its own disk"


def prove(folder: Path, disks: Disks) -> None:
    """Raise MachineError on all ranks unless checkpoints work in `folder`, a run's `checkpoints`. Collective."""
    learners = disks.learners
    # If the job is killed now, `remove_unfinished` deletes a folder of this name
    scratch = folder / learners.broadcast(f".step-trial-{secrets.token_hex(8)}.partial")
    remarks: list[str] = []
    try:
        checkpoint.save(Manifest(folder_of(scratch, 0), 0, learners.size), {}, disks)
        found = search.find(scratch, disks, remarks.append)
        if not found or found.ranks_without_own_file():
            raise DataError("a checkpoint that was just saved is not found")
    except (CheckpointError, DataError) as error:
        problem = f"checkpoints do not work in {folder}: {'; '.join([*remarks, str(error)])}"
        is_on_several_hosts = disks.is_shared and learners.nodes > 1
        raise MachineError(f"{problem}. {SHARED_ADVICE}" if is_on_several_hosts else problem) from error
    finally:
        if disks.is_keeper:
            retention.delete(scratch, shutil.rmtree)
