"""Run accelerate in an elastic job. It must not use its own process group, because any learner may be gone."""

import functools
import math
import sys
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

import torch
from accelerate.data_loader import DataLoaderAdapter, skip_first_batches
from accelerate.state import AcceleratorState, GradientState, PartialState
from accelerate.utils import DistributedType
from torch.utils.data import IterableDataset

from horovod_dpsgd.job.elastic.learners import connect
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.script.epochs import Epochs
from horovod_dpsgd.script.warnings import log

PLAIN_SKIP = FunctionType(skip_first_batches.__code__, skip_first_batches.__globals__)
OWN_LOOP = (
    "the script loops over the training loader itself, so a new learner will run the job's earlier epochs without "
    "batches. If the script counts its own steps, it will also save and end at the wrong ones. Write `for epoch, "
    "batches in optimizer.epochs(count, loader):` or use optimizer.intervals(), and name saves by optimizer.steps_taken"
)


def isolate(accelerator: Any) -> None:
    """Set the world size to the ranks of all places, and disable gathering. The main process is that of `is_first`."""
    learners = connect()

    def index(_state: object) -> int:
        if accelerator.mean.is_left_out:  # each learner writes a checkpoint of its own
            return learners.leader.ranks.rank
        if learners.leader.stage == Stage.STARTING:
            return learners.rank
        return 0 if learners.leader.is_first() else learners.rank or learners.size

    def wait_for_everyone(_state: object) -> None:
        if not accelerator.mean.is_pinned:  # else only the learner that writes a checkpoint makes this call
            # Means before the first step are replayed for late joiners. An empty one cannot be confused with a real one
            learners.mean(torch.zeros(int(learners.leader.stage != Stage.STARTING), device="cpu"))

    def on_main_process(state: Any, function: Callable[..., Any]) -> Callable[..., Any]:
        """accelerate's decides once, and without its process group would choose every process."""
        return functools.wraps(function)(lambda *a, **k: function(*a, **k) if state.is_main_process else None)

    # The classes are patched, not these objects: accelerate, Trainer and scripts create new `PartialState()` objects
    # wherever they need one, and accelerate has no backend whose main process can change. A process has only one job
    PartialState.wait_for_everyone = wait_for_everyone
    PartialState.on_main_process = on_main_process
    PartialState.print = lambda _state, *args, **kwargs: print(*args, **kwargs) if should_log() else None
    # accelerate's function builds a plain loader from the data set, and has no hook. That loader would end with this
    # learner's epoch, not the job's. Replacing the name would miss scripts and Trainer, which have imported it already
    skip_first_batches.__code__ = _skip_first_batches.__code__
    # accelerate divides the data by the index of one class, and finds the main process by that of the other
    AcceleratorState.process_index = property(lambda _: learners.rank)
    PartialState.process_index = property(index, lambda _state, _index: None)
    shared = {"num_processes": learners.size, "local_process_index": learners.local_rank}
    for state in (PartialState, AcceleratorState):
        state._shared_state.update(shared, distributed_type=DistributedType.NO)
    accelerator.dataloader_config.dispatch_batches = False
    accelerator.dataloader_config.use_seedable_sampler = True  # the same order on all learners


def should_log() -> bool:
    """Return whether this is the main process, and the previous one has not finished this step before it gave way."""
    if not PartialState().is_main_process:
        return False
    network = connect().membership.network
    others = [peer.status for peer in network.training().values()]
    return not any(other.is_first and other.step >= network.status.step for other in others)


def _skip_first_batches(dataloader: Any, num_batches: int = 0) -> Any:
    from horovod_dpsgd.integrations.elastic.accelerate import PLAIN_SKIP, TrainingLoader  # it runs in accelerate

    is_ours = type(dataloader) is TrainingLoader
    return dataloader.without_first(num_batches) if is_ours else PLAIN_SKIP(dataloader, num_batches)


def seekable(loader: Any) -> Any:
    """Return accelerate's own loader, which `reader.without_first` can now position without loading any batch."""
    loader = loader._loader if type(loader) is TrainingLoader else loader
    if issubclass(type(loader), DataLoaderAdapter) and not isinstance(loader.dataset, IterableDataset):
        loader.dpsgd_seek = functools.partial(_seek, loader)
    return loader


def _seek(loader: Any, count: int) -> Any:
    rest = PLAIN_SKIP(loader, count)
    rest.set_epoch(loader.iteration)
    return rest


def epochs_of(optimizer: Any, loader: Any, count: int, steps: int) -> Iterator[tuple[int, Iterator[Any]]]:
    """Like `optimizer.epochs`, for epochs that are known to be whole passes."""
    run = optimizer._run
    return Epochs(loader, steps, run.progress, lambda: optimizer.steps_taken).until(count, run.stop_at, run.note_ends)


def end_pass(loader: Any) -> None:
    """Tell accelerate that a loader is no longer in use, although it was not read to its end."""
    state = GradientState()
    dataset = getattr(loader, "dataset", None)
    while (active := state.active_dataloader) is not None and active.dataset is dataset:
        active.end()


class TrainingLoader:
    """Wraps a prepared loader. Iterating over it ends when the job, not this learner, finishes the epoch.

    Args:
        passes: How often the script has iterated over it. Epochs that the job has finished yield nothing, so a new
            learner's `for epoch in range(n)` ends with the others'. None for Trainer, which reads one continuous
            stream.
    """

    def __init__(self, loader: Any, accelerator: Any, passes: int | None) -> None:
        self._loader = seekable(loader)
        self._accelerator = accelerator
        self.passes = passes
        self._stream = (batch for _, batches in self._epochs() for batch in batches)
        self._loaded: tuple[int, int] | None = None  # the checkpoint's step, and its batches since the epoch began

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass the isinstance checks of accelerate and Trainer. accelerate's own loaders use the same trick."""
        return type(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    @property
    def steps(self) -> int:
        """The optimizer steps of an epoch."""
        return math.ceil(len(self._loader) / self._accelerator.steps_accumulated)

    def position(self, step: int) -> int:
        """Return how many steps into its epochs the job is: `step`, unless the number of places has changed."""
        return int(self._state_sync.progress.position(step, self.steps, len(self._loader)))

    @property
    def _state_sync(self) -> Any:
        return self._accelerator.mean.optimizers[0].participant.state_sync

    def resume(self) -> None:
        """Call it after `load_state`. The script's next pass is that of the checkpoint's epoch."""
        step = self._state_sync.step
        progress = self._state_sync.progress
        into_epoch = (step + progress.offset) % (progress.epoch_steps or self.steps)
        self._loaded = step, into_epoch * self._accelerator.steps_accumulated
        self.passes = self.position(step) // self.steps

    def without_first(self, count: int) -> Any:
        """Replaces `skip_first_batches`. After a resume this loader skips by itself, to where the job is now."""
        if self.passes is None:
            return self
        if self._loaded is None:
            return PLAIN_SKIP(self._loader, count)
        step, read = self._loaded
        if count != read and count == step % self.steps * self._accelerator.steps_accumulated:
            self.passes = step // self.steps  # the script divides the step by an epoch that had another length then
        elif count and not read:
            self.passes = self.position(step) // self.steps - 1  # it resumes at the very end of the epoch before
        return self

    def __iter__(self) -> Iterator[Any]:
        if not (self._accelerator.mean.optimizers and torch.is_grad_enabled()):
            return iter(self._loader)
        return self._stream if self.passes is None else self._one_pass(self.passes)

    def _epochs(self) -> Iterator[tuple[int, Iterator[Any]]]:
        for epoch, batches in epochs_of(self._accelerator.mean.optimizers[0], self._loader, sys.maxsize, self.steps):
            self._loader.set_epoch(epoch)
            yield epoch, batches

    def _one_pass(self, number: int) -> Iterator[Any]:
        if self._loaded and (first := self.position(self._loaded[0]) // self.steps) != self._loaded[0] // self.steps:
            log.warning("the number of places has changed: start the loop at epoch %d, not by the step", first)
        optimizer = self._accelerator.mean.optimizers[0]
        epoch, batches = next(self._epochs())
        usage = optimizer.participant.usage
        before = usage.steps
        for batch in batches if number >= epoch else ():
            yield batch
            if optimizer._script_check and usage.steps == before + 1:
                optimizer._script_check.warn(OWN_LOOP)
        end_pass(self._loader)
        if number < epoch or usage.steps > before:  # else the script has only looked at the data
            self.passes = number + 1
            self._loaded = None
