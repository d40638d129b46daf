"""Track a learner's position and state in the training run, and do the work that surrounds each step.

`TrainingRun` is that of a fixed group. `ElasticRun` adds what it takes to join a job that is running.
"""

import math
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from horovod_dpsgd.algorithms.base import copy_state, map_state
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.job.elastic.state import check_packable, pack, unpack
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Asked, DeferredSignals, Rounds
from horovod_dpsgd.pytorch import dtensor
from horovod_dpsgd.script import mean, schedule_free
from horovod_dpsgd.script.asynchronous_requests import Reservations
from horovod_dpsgd.script.latest_means import LatestMeans
from horovod_dpsgd.script.reader import Reader
from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system.once import Once

# Saves that take this share of the time, and so many seconds in all, are worth a hint.
SLOW_SAVES = 0.1
SLOW_SAVES_SECONDS = 2.0

_open_rounds: list[object] = []  # after an exception in the script, MPI may still write to their memory


def stateful(thing: Any) -> Any:
    """Return the object that saves and loads the state of a registered one. Raises TypeError if it has no state."""
    if not (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")):
        raise TypeError(f"a {type(thing).__name__} has no state_dict() and load_state_dict(), so it cannot be saved")
    return registered.DataState(thing) if isinstance(thing, DataLoader | Dataset | Sampler) else thing


class TrainingRun:
    """The state of a script's run beyond the optimizer's, and the hooks that `Participant` calls in every step.

    This class serves a fixed group. The methods that do nothing here are overridden for elastic jobs.

    Args:
        participant: The optimizer's part in the exchange.
        everyone: All processes of the job.

    Attributes:
        registered: The objects given to `register_state`.
        local_checkpoints: Whether each learner saves its own state in periodic checkpoints, instead of the mean.
        omits_frozen: Whether the checkpoints of an elastic job leave out a large frozen base.
        awaits_mean: Whether a signal that has had its local checkpoint takes effect only after the mean is saved, too.
        on_step: If set, it is called when a step begins, with the job's step at the last call and now.
        final_checkpoints: The files with which earlier `checkpointing()` blocks of this process have ended.
        before_training: Functions that are called once, when an elastic script has set everything up.
    """

    local_checkpoints = False
    omits_frozen = False
    awaits_mean = False

    def __init__(self, participant: Participant, everyone: Learners) -> None:
        self.participant = participant
        self.algorithm = participant.algorithm
        self.everyone = everyone
        self.progress = participant.state_sync.progress
        self.registered: list[Any] = []
        self.on_step: Callable[[int, int], None] | None = None
        self.final_checkpoints: set[Path] = set()
        self.before_training: list[Callable[[], None]] = []
        self._unclaimed: list[Any] = []  # loaded states of objects that the script has yet to register
        self._optional: set[int] = set()  # the indices in `registered` of the objects given to `register_optional`
        self._warn_once = Once(log.warning)
        self._reader: Reader | None = None
        self._last_step = 0
        self._has_jumped = True  # whether the step was set, by a load or a join, instead of incremented
        self._created_at = time.monotonic()
        self._saving_seconds = 0.0
        self.latest_means = LatestMeans(self.algorithm)
        participant.observers.append(self.latest_means)
        participant.run = weakref.ref(self)

    @property
    def replica(self) -> Replica:
        return self.algorithm.replica

    @property
    def step(self) -> int:
        return self.participant.state_sync.step

    @property
    def is_first(self) -> bool:
        return self.participant.job.rank == 0

    def averaged(self, *others: mean.Weights) -> AbstractContextManager[None]:
        return mean.averaged(self.participant, others)

    def require_fixed_group(self, what: str, instead: str) -> None:
        """Raise MachineError in an elastic job."""

    def stop_at(self, step: int) -> None:
        """Let no step of an asynchronous job jump over `step`."""

    def note_ends(self, ends: int) -> None:
        """Called after the last batch of an epoch, with the number of epochs that its step has ended."""

    def reader(self, loader: Any, batch_size: int | None = None) -> Reader:
        """Return the reader of `loader`. A loader that the script changes to during training is read from its start."""
        if self._reader is None or self._reader.loader is not loader:
            positions = self.participant.state_sync.positions
            if self.progress.own_steps:
                positions.restart()
            self._reader = Reader(loader, positions, self.everyone.size, batch_size)
        return self._reader

    # The state

    def begin_training(self) -> None:
        """Call each function in `before_training`, once."""
        while self.before_training:
            callback = self.before_training.pop(0)
            callback()

    def register(self, thing: Any) -> None:
        """Add an object to the run's state. If a state was loaded before, the object gets its part of it now."""
        self.registered.append(stateful(thing))
        self._claim(len(self.registered) - 1)

    def register_optional(self, thing: Any) -> None:
        """Register an object that is left out, with a warning, whenever its state cannot be sent."""
        self._optional.add(len(self.registered))
        self.register(thing)

    def _state_of(self, index: int) -> Any:
        state = self.registered[index].state_dict()
        if index in self._optional:
            try:
                check_packable(state)
            except TypeError as error:
                name = type(self.registered[index]).__name__
                self._warn_once("a new learner will not receive the %s, as %s", name, str(error), subject=name)
                return None
        return state

    def registered_states(self, of_shards: Callable[[Any], Any] = dtensor.local) -> dict[str, list[Any]]:
        """Return the states of the registered objects, and for each the keys of its tensors that are on a GPU.

        Args:
            of_shards: Converts the values of a state that has sharded tensors.
        """
        states = [self._state_of(index) for index in range(len(self.registered))]
        on_gpu = []
        for index, state in enumerate(states):
            if registered.has_shards(state):
                states[index] = map_state(of_shards, state)
            on_gpu.append([keys for keys, tensor in registered.tensors_in(states[index]) if not tensor.is_cpu])
        return {"registered": states, "on_gpu": on_gpu}

    def load_registered(self, state: dict[str, Any]) -> None:
        """Load the result of `registered_states`. The states of objects that are not registered yet wait for them."""
        self._unclaimed = list(zip(state["registered"], state["on_gpu"], strict=True))
        self._claim(0)

    def _claim(self, first: int) -> None:
        """Load the waiting states into the registered objects from index `first` on, in order."""
        things = self.registered[first : first + len(self._unclaimed)]
        for index, thing in enumerate(things, start=first):
            state, on_gpu = self._unclaimed.pop(0)
            was_left_out = state is None and index in self._optional
            if not was_left_out:
                registered.load(thing, state, on_gpu, self.algorithm.parameters.device)

    def optimizer_state(self, with_base: bool = False) -> dict[str, Any]:
        """Return the optimizer's state, with the tensors that training changes.

        Args:
            with_base: Whether to include a frozen base.
        """
        self.participant.usage.note_checkpoint()
        with self.participant.usage.taking_own():
            state = self.participant.state_sync.state_dict(with_base)
        state[DECENTRALIZED]["changes"] = self.participant.timing.state()
        state[DECENTRALIZED]["rates_may_differ"] = self.participant.checks.partners.rates_may_differ
        return state

    def state_for_script(self) -> dict[str, Any]:
        """Return the result of `DecentralizedOptimizer.state_dict`."""
        return dict(copy_state(self.optimizer_state()))

    def load_from_script(self, state: dict[str, Any]) -> None:
        """Load the argument of `DecentralizedOptimizer.load_state_dict`."""
        self.load_optimizer(state)

    def load_optimizer(self, state: dict[str, Any], is_for_all: bool = False) -> None:
        self.replica.refresh()
        with self.participant.usage.taking_own():
            self.participant.state_sync.load_state_dict(state, is_for_all)
        self._has_jumped = True
        own = state.get(DECENTRALIZED, {})
        self.participant.checks.partners.rates_may_differ |= own.get("rates_may_differ", False)
        if "changes" in own:
            self.participant.timing.load_state(own["changes"])

    # For `checkpoint.Checkpoint`

    @property
    def min_learners(self) -> int:
        """The number of learners that are sure to resume together."""
        return self.replica.counterparts.size

    def can_save(self) -> bool:
        """Return whether this learner's own state is fit for a checkpoint. Collective among its ranks."""
        return True

    def saving(self, is_final: bool = False) -> AbstractContextManager[None]:
        """Mark a block in which means and reads of `is_first` are those of a checkpoint, and not the script's."""
        return nullcontext()

    def require_confirmation(self) -> None:
        """Exit if the first learner was lost in the script's last `averaged()` block. Collective among its ranks."""

    def note_final_save(self, has_writer: bool) -> None:
        """Called after the final checkpoint, with whether this learner's part of the job had a writer for it."""

    @contextmanager
    def saving_mean(self) -> Iterator[None]:
        """Time a block that saves the mean in the middle of training, and suggest local checkpoints if that is slow."""
        start = time.monotonic()
        with self.saving():
            yield
        self._saving_seconds += time.monotonic() - start
        share = self._saving_seconds / (time.monotonic() - self._created_at)
        is_slow = share > SLOW_SAVES and self._saving_seconds > SLOW_SAVES_SECONDS
        has_choice = self.algorithm.topology and self.replica.counterparts.size > 1 and not self.local_checkpoints
        if is_slow and has_choice:
            self._saving_seconds = -math.inf  # once is enough
            if self.is_first:
                log.warning(
                    "checkpoints take %.0f %% of the time, since all learners wait for their mean. With "
                    "local_checkpoints=True each saves its own state, and nothing is sent",
                    100 * share,
                )

    def checkpoint(self, is_writer: bool) -> dict[str, Any] | None:
        """Return a copy of this learner's state, with whole tensors, on the processes that write it. Collective."""
        if is_writer or self.replica.is_sharded:  # every rank must contribute its shards
            return self._checkpoint(keep=is_writer)
        return None

    def own_checkpoint(self) -> dict[str, Any] | None:
        """Return `checkpoint` on the first rank of every learner."""
        return self.checkpoint(self._leads_learner)

    @cached_property
    def _leads_learner(self) -> bool:
        """Whether this is the first rank of its learner. The first read is collective."""
        learner = self.replica.counterparts.rank
        learner_of_rank = self.everyone.gather(learner)
        return learner_of_rank.index(learner) == self.everyone.rank

    def _checkpoint(
        self, keep: bool, with_base: bool = False, combine: Callable[[dict[str, Any]], dict[str, Any]] = dict
    ) -> dict[str, Any] | None:
        """Gather this learner's state for a checkpoint. Collective among the ranks of a sharded learner.

        Args:
            keep: Whether this rank returns a copy of the state. Otherwise it only contributes, and returns None.
            with_base: Whether to include a frozen base.
            combine: Adds the states of the learner's other ranks.
        """
        gather = partial(dtensor.whole, keep=keep)
        optimizer = self.replica.whole_state(self.optimizer_state(with_base))
        others = combine({"optimizer": optimizer, **self.registered_states(lambda value: value)})
        others |= {"optimizer": None, **self.registered_states(gather)}
        optimizer = map_state(gather, optimizer)
        if not keep:
            return None
        optimizer = copy_state(optimizer)
        # Schedulers leave NumPy's numbers, which `weights_only` cannot load
        optimizer["param_groups"], others = unpack(pack([optimizer["param_groups"], others]))
        return others | {"optimizer": optimizer}

    def load_checkpoint(self, state: dict[str, Any]) -> None:
        """Resume the optimizer and the registered objects from a checkpoint. Collective."""
        optimizer: Any = self.algorithm.optimizer
        was_training = schedule_free.is_training(optimizer)
        self.load_optimizer(self.replica.own_state(state["optimizer"]), is_for_all=True)
        self.load_registered(state)
        if was_training:  # it was saved at its evaluation weights
            optimizer.train()

    def note_folder(self, folder: Path) -> None:
        """Called with the folder of `checkpointing()`."""

    def note_checkpoint(self, path: Path, step: int) -> None:
        """Called on the learner that has written a checkpoint, by any thread."""

    def is_local_save_due(self, signals: DeferredSignals) -> bool:
        """Return whether a signal, here or elsewhere, asks this learner to save its own state at once."""
        return False  # a fixed group must save at one step: see `requests`

    @contextmanager
    def requests(self, signals: DeferredSignals) -> Iterator[Callable[[int, int], Asked]]:
        """Yield a function like `on_step`, which returns what any learner's signals ask for at this step."""
        rounds_class = Reservations if self.algorithm.asynchronous else Rounds
        rounds = rounds_class(self.everyone, signals)
        _open_rounds.append(rounds)
        yield lambda _last, step: rounds.asked(step)
        rounds.close()
        _open_rounds.remove(rounds)

    # Around each step

    def prepare_step(self) -> bool:
        """Get the state that this step starts from. Returns False if that has replaced this learner's weights."""
        self.participant.frozen_base.check()
        if self._unclaimed:
            log.warning("the loaded state has %d more objects than register_state() was given", len(self._unclaimed))
            self._unclaimed = []
        return self.participant.sync_initial_state()

    def begin_step(self) -> None:
        """Called before the average. At this point the script has stepped its schedulers as often as the optimizer."""
        last = self.algorithm.step if self._has_jumped else self._last_step
        self._last_step = self.algorithm.step
        self._has_jumped = False
        if self.on_step:
            self.on_step(last, self.algorithm.step)

    def _count_batches(self, steps: int) -> int:
        """Return how many batches all learners have trained on in this learner's step, which counts as `steps`."""
        return steps * len(self.algorithm.learners.training())

    def end_step(self) -> None:
        registered.warn_about_positions()
        self.participant.state_sync.positions.note_step(self.algorithm.step, self.progress.pending)
        self.progress.note_step(self._count_batches(self.algorithm.step - self._last_step))
