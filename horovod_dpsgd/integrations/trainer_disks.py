"""Trainer's checkpoints in a fixed group whose hosts may have a disk each."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from torch import Tensor, nn
from transformers import PreTrainedModel, Trainer, TrainingArguments

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.integrations.listing import RUN_FILE, TRAINER_NAME, held_by_trainer, held_in
from horovod_dpsgd.job.disks import Disks, warn_if_lost_at_requeue
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.state import non_persistent_buffers
from horovod_dpsgd.script.state.frozen_weights import is_plain
from horovod_dpsgd.script.state.state_sync import learnt
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_choice import Held
from horovod_dpsgd.system.files import write_whole

LOADING_BEST = "loading the best model"
KEEPING_OTHERS = "looking for checkpoints of other runs"


def held_for(resume_from_checkpoint: str | Path | bool | None, arguments: TrainingArguments) -> list[Held]:
    """Return the checkpoints on this rank's disk that the argument of `Trainer.train` may stand for."""
    if not resume_from_checkpoint:
        return []
    if resume_from_checkpoint is True:
        return _held_under(Path(arguments.output_dir or ""))
    folder = Path(resume_from_checkpoint)
    return [held_by_trainer(folder)] if folder.is_dir() else []


def _held_under(output: Path) -> list[Held]:
    paths = sorted(output.glob("*"))
    return [held_by_trainer(path) for path in paths if TRAINER_NAME.fullmatch(path.name) and path.is_dir()]


def set_aside_other_runs(output: Path, run: str, trainer: Trainer, ranks: Learners) -> None:
    """Move the checkpoints of runs that rank 0's disk lacks, which Trainer would overwrite or delete. Collective.

    A run that rank 0's disk has is left to Trainer, like any that the user trains over. Raises MachineError.
    """
    arguments = trainer.args
    is_written = arguments.should_save or not arguments.save_only_model
    is_keeper = ranks.rank > 0 and arguments.local_process_index == 0 and is_written
    others = [each for each in _held_under(output) if each.run != run] if is_keeper else []
    if not any(ranks.gather(bool(others), KEEPING_OTHERS)):
        return
    of_first = ranks.by_first(lambda: {each.run for each in _held_under(output)})
    best = Path(trainer.state.best_model_checkpoint or "").name  # it has no run if an earlier release has saved it
    paths = [each.path for each in others if each.run not in of_first and (each.run or each.path.name != best)]

    def move() -> None:
        try:
            if paths:
                retention.set_aside(paths, "they are of another run than the one that saves there now")
        except OSError as error:
            raise MachineError(f"cannot move another run's checkpoints in {output}: {error.strerror}") from None

    ranks.all_or_none(move, KEEPING_OTHERS)


def write_run(folder: Path, run: str) -> None:
    """Name the run in a checkpoint that will have no optimizer's state."""
    folder.mkdir(parents=True, exist_ok=True)
    write_whole(folder / RUN_FILE, run)


class OutputFolder:
    """Lets each host write Trainer's `output_dir` if it has its own. All hold the mean, so none is sent."""

    def __init__(self) -> None:
        self._is_tried = False
        self._on_each_host: Path | None = None
        self._is_chosen = False  # whether the script itself has set `save_on_each_node`

    @property
    def is_on_each_host(self) -> bool:
        return self._on_each_host is not None

    def find_disks(self, arguments: TrainingArguments, ranks: Learners) -> None:
        """Try the folder on every host, until that succeeds. Collective. Raises RecipeError."""
        if self._is_tried or arguments.save_only_model:  # then other hosts need no folder
            return
        folder = Path(arguments.output_dir or "")
        disks = Disks.find(folder, ranks)
        warn_if_lost_at_requeue(folder, ranks)
        self._is_tried = True
        self._is_chosen = arguments.save_on_each_node
        if not disks.is_shared and all(ranks.gather(disks.is_keeper == (arguments.local_process_index == 0))):
            self._on_each_host = Path(os.path.abspath(folder))

    @contextmanager
    def saving(self, arguments: TrainingArguments, folder: str | Path | None = None) -> Iterator[None]:
        """Set `save_on_each_node` in a block that writes to `folder`, by default the `output_dir`.

        It is not set for other folders: the hosts may share those, and would overwrite each other's files.
        """
        with ExitStack() as stack:
            if self._on_each_host:
                target = Path(os.path.abspath(folder or arguments.output_dir or ""))
                is_inside = target.is_relative_to(self._on_each_host)
                stack.callback(setattr, arguments, "save_on_each_node", arguments.save_on_each_node)
                arguments.save_on_each_node = is_inside or self._is_chosen
                if is_inside and arguments.should_save:
                    stack.enter_context(_saving_beyond_rank_0())
            yield


@contextmanager
def _saving_beyond_rank_0() -> Iterator[None]:
    """Let `save_pretrained` write on this rank. Newer versions of transformers ignore `save_on_each_node` there."""
    name = "should_save_on_this_rank"
    owner = next((base for base in PreTrainedModel.__mro__ if name in vars(base)), None)
    with ExitStack() as stack:
        if owner:
            stack.callback(setattr, owner, name, vars(owner)[name])
            setattr(owner, name, lambda _model, is_main_process: is_main_process)
        yield


def has_model(folder: str | None, run: str) -> bool:
    """Return whether this disk has the model of a checkpoint, and not that of another run under the same name."""
    if folder is None:
        return False
    held = held_in(Path(folder))
    return held.is_intact and held.run in ("", run)


@contextmanager
def sharing_changes(model: nn.Module, source: int, ranks: Learners) -> Iterator[None]:
    """Give all ranks those tensors of rank `source` that the block changes, if they then differ. Collective.

    The others are still to be averaged, such as the BatchNorm statistics that an adapter's file lacks.
    """
    earlier = _saved_tensors(model)  # kept, so that no new tensor gets the id of one of them
    before = {id(t): checksum([t]) for t in earlier}
    yield
    tensors = _saved_tensors(model)
    after = [checksum([t]) for t in tensors]
    changed = [before.get(id(t)) != own for t, own in zip(tensors, after, strict=True)]
    checksums = zip(*ranks.gather(after, LOADING_BEST), strict=True)
    changes = zip(*ranks.gather(changed, LOADING_BEST), strict=True)
    for tensor, of_ranks, has_changed in zip(tensors, checksums, changes, strict=True):
        if any(has_changed) and len(set(of_ranks)) > 1:
            ranks.broadcast_(tensor, source)


def _saved_tensors(model: nn.Module) -> list[Tensor]:
    left_out = {*map(id, non_persistent_buffers(model)), *ddp.ignored(model)}
    buffers = [buffer for buffer in model.buffers() if is_plain(buffer)]
    return list({id(t): t for t in (*learnt(model), *buffers) if id(t) not in left_out}.values())
