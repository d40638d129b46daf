"""Save the folders of accelerate and Trainer in an elastic job, whose learners may die at any time.

The files of an existing target are replaced one by one, and `total_limit` applies afterwards. If folders cannot be
renamed, as with gcsfuse, `.NAME.incomplete` marks an unfinished one.
"""

import glob
import logging
import shutil
import socket
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from horovod_dpsgd.integrations.listing import TRAINER_NAME, held_by_trainer
from horovod_dpsgd.job.elastic.learners import connect
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.script.checkpoints.checkpoint import write_once
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_choice import NoneIntact, choose
from horovod_dpsgd.system.files import is_half_moved, move_folder, sync

log = logging.getLogger(__name__)

NOT_WRITTEN = (
    "this save_state() has written nothing to %s, because the main process did not make the same call. Learners are "
    "sure to meet only after each of optimizer.intervals() or optimizer.epochs(), so save there"
)


def numbered_folders(parent: Path, prefix: str) -> dict[int, Path]:
    """Return the folders whose name is `prefix` and a number, by ascending number."""
    folders = (path for path in parent.glob(f"{prefix}*") if path.is_dir() and not is_half_moved(path))
    numbers = {path: path.name.removeprefix(prefix) for path in folders}
    return dict(sorted((int(number), path) for path, number in numbers.items() if number.isdigit()))


def save_state_atomically(accelerator: Any, output_dir: Any, save: Callable[[str], object]) -> Path:
    """Let one learner call `save`, accelerate's `save_state`, with a hidden folder, and rename that. Collective."""
    project = accelerator.project_configuration
    is_numbered = project.automatic_checkpoint_naming
    iteration = project.iteration
    outdated = []
    if is_numbered:  # a new learner has not counted the job's checkpoints
        earlier = numbered_folders(Path(project.project_dir, "checkpoints"), "checkpoint_")
        for optimizer in accelerator.mean.optimizers if earlier else ():
            if _local_files_in(earlier[max(earlier)], optimizer.algorithm.step):  # another learner was quicker
                iteration = earlier.popitem()[0]
        iteration = max([iteration, *(number + 1 for number in earlier)])
        output_dir = Path(project.project_dir, "checkpoints", f"checkpoint_{iteration}")
        if project.total_limit is not None:
            outdated = list(earlier.values())[::-1][max(0, project.total_limit - 1) :]
    folder = Path(output_dir).absolute()
    hidden = f".{folder.name}.partial-"

    def write() -> None:
        for parent in () if project.save_on_each_node else (folder, folder.parent):  # else other hosts may be writing
            _delete(*parent.glob(f"{glob.escape(hidden)}*"))
        # A folder that exists may hold other files, or be a mount point
        partial = (folder if folder.exists() else folder.parent) / f"{hidden}{uuid.uuid4().hex}"
        try:
            save(str(partial))
            if is_writer():  # it may have been suspended meanwhile
                _move(partial, folder)
                note_checkpoint(accelerator, folder)
                _delete(*outdated)
        finally:
            _delete(partial)

    def is_writer() -> bool:
        return bool(accelerator.is_local_main_process if project.save_on_each_node else accelerator.is_main_process)

    project.automatic_checkpoint_naming = False
    is_local = accelerator.mean.has_local_checkpoints
    try:
        with accelerator.mean.saving(is_local), accelerator.mean.pinned():
            if is_local:
                save_locally(accelerator, folder, save, outdated)
            elif not write_once(connect(), is_writer, write):
                log.warning(NOT_WRITTEN, folder)
    finally:
        project.automatic_checkpoint_naming = is_numbered
    project.iteration = iteration + folder.exists()
    return Path(output_dir)


def save_locally(accelerator: Any, folder: Path, save: Callable[[str], object], outdated: list[Path]) -> None:
    """Let this learner write a whole checkpoint of the framework, and then delete the `outdated` ones.

    Learners that share a disk replace each other's files. So each keeps its optimizer's state, which includes its
    weights, under a second name. Collective among the learner's ranks.
    """
    (optimizer,) = accelerator.mean.optimizers
    leader = connect().leader
    step = optimizer.steps_taken
    prefix = f".learner-{leader.place}.partial-"

    def write(_membership: object) -> None:
        _delete(*folder.parent.glob(f"{prefix}*"), *folder.glob(f"{prefix}*"))
        partial = (folder if folder.exists() else folder.parent) / f"{prefix}{uuid.uuid4().hex}" / folder.name
        own = partial / local_files.file_name(leader.place, step)
        try:
            save(str(partial))
            for path in list(partial.glob("optimizer.*")):
                try:
                    own.hardlink_to(path)
                except OSError:  # mounted buckets have no links
                    shutil.copyfile(path, own)
            _move(partial, folder)
        finally:
            _delete(partial.parent)
        note_checkpoint(accelerator, folder)
        for path in set(folder.glob(f"learner-{leader.place}-*.pt")) - {folder / own.name}:
            path.unlink()
        _delete(*outdated)

    if optimizer._run.can_save():
        leader.call(write)
    else:
        log.warning("learner %d does not save step %d: its weights are broken or outdated", leader.place, step)


def load_locally(optimizer: DecentralizedOptimizer, folder: Path) -> None:
    """After the framework has loaded a local checkpoint: take this learner's own weights and optimizer state."""
    step = optimizer.participant.state_sync.step

    def read() -> Any:
        present = _local_files_in(folder, step)
        if not present:  # it holds the mean
            return None
        by_learner = local_files.of_framework(folder)
        files = local_files.saved_with(present[0], by_learner.values())
        own = by_learner.get(connect().leader.place)
        return local_files.load_mean(local_files.to_resume_from(files, own, optimizer._run.min_learners))

    state = connect().leader.ranks.share(read)
    if state:  # it may be some steps away from the framework's scheduler
        state["param_groups"] = optimizer.optimizer.state_dict()["param_groups"]
        state[DECENTRALIZED] |= {"step": step, "progress": optimizer._run.progress.state_dict()}
        optimizer.load_state_dict(state)


def _local_files_in(folder: Path, step: int) -> list[Path]:
    return sorted(folder.glob(local_files.file_name("*", step)))


def note_checkpoint(accelerator: Any, folder: Path) -> None:
    """Tell `horovod-dpsgd status` and the event log that this learner has written a checkpoint."""
    for optimizer in accelerator.mean.optimizers:
        optimizer._run.note_checkpoint(folder.absolute(), optimizer.algorithm.step)


def _delete(*folders: Path) -> None:
    for folder in folders:
        retention.delete(folder, shutil.rmtree)


def _move(partial: Path, folder: Path) -> None:
    for path in filter(Path.is_file, partial.rglob("*")):
        sync(path)
    sync(move_folder(partial, folder))


def complete_checkpoint(wanted: Any, args: Any) -> Any:
    """Resolve Trainer's `resume_from_checkpoint`. If that checkpoint is incomplete, return the newest complete one.

    A learner may start while the job writes or deletes a checkpoint, or after all have died in writing one. Raises
    DataError if it has to choose among those of different runs.
    """
    output_dir = Path(args.output_dir)
    saved = list(numbered_folders(output_dir, "checkpoint-").values())
    if not (wanted and saved):
        return wanted
    if wanted is not True:
        folder = Path(wanted)
        is_of_run = folder.parent.resolve() == output_dir.resolve() and TRAINER_NAME.fullmatch(folder.name)
        if not is_of_run or not (folder.exists() or args.save_total_limit) or held_by_trainer(folder).is_intact:
            return str(folder)
    try:
        chosen = choose(map(held_by_trainer, saved), [socket.gethostname()])
    except NoneIntact:  # the job is writing its first one, or has died in that
        chosen = None
    complete = str(chosen.first.path) if chosen else None
    asked = str(saved[-1] if wanted is True else wanted)
    if complete != asked:
        log.warning("%s is incomplete or missing: this learner starts from %s", asked, complete or "the beginning")
    return complete
