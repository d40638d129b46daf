"""A learner's part in the training run: where the run stands, its state, and what happens around each step.

`Run` is that of a fixed group. `ElasticRun` adds what it takes to join a job that is running.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from horovod_dpsgd.algorithms.base import copy_state, map_state
from horovod_dpsgd.job.elastic.state import pack, unpack
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Asked, DeferredSignals, Rounds
from horovod_dpsgd.pytorch import dtensor
from horovod_dpsgd.script import mean, schedule_free
from horovod_dpsgd.script.asynchronous_requests import Reservations
from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED, from_root
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.script.warnings import log


def stateful(thing: Any) -> Any:
    """Return the object that saves and loads the state of a registered one. Raises TypeError if it has no state."""
    if not (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")):
        raise TypeError(f"a {type(thing).__name__} has no state_dict() and load_state_dict(), so it cannot be saved")
    return registered.DataState(thing) if isinstance(thing, DataLoader | Dataset | Sampler) else thing


class Run:
    """The state of a run beyond the optimizer's, and the hooks that `Participant` calls in every step.

    everyone: all processes of the job.
    registered: the objects given to `register_state`.
    on_step: if set, it is called when a step begins, with the job's step at the last call and now.
    """

    def __init__(self, participant: Participant, everyone: Learners) -> None:
        self.participant, self.algorithm, self.replica = participant, participant.algorithm, participant.replica
        self.everyone, self.progress = everyone, participant.state_sync.progress
        self.registered: list[Any] = []
        self.on_step: Callable[[int, int], None] | None = None
        self._unclaimed: list[Any] = []  # loaded states of objects that the script has yet to register
        self._last_step = 0
        self._has_jumped = True  # whether the step was set, by a load or a join, instead of incremented
        participant.run = weakref.ref(self)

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

    # The state

    def register(self, thing: Any) -> None:
        self.registered.append(stateful(thing))
        self._claim(self.registered[-1:])

    def registered_states(self, of_shards: Callable[[Any], Any] = dtensor.local) -> dict[str, list[Any]]:
        """of_shards: converts the values of a state that has sharded tensors."""
        states = [thing.state_dict() for thing in self.registered]
        states = [map_state(of_shards, state) if registered.has_shards(state) else state for state in states]
        on_gpu = [[keys for keys, t in registered.tensors_in(state) if not t.is_cpu] for state in states]
        return {"registered": states, "on_gpu": on_gpu}

    def load_registered(self, state: dict[str, Any]) -> None:
        """state: has the entries of `registered_states`, of which checkpoints of earlier versions lack the second."""
        self._unclaimed = list(zip_longest(state["registered"], state.get("on_gpu", ()), fillvalue=[]))
        self._claim(self.registered)

    def _claim(self, things: list[Any]) -> None:
        for thing, (state, on_gpu) in zip(things, self._unclaimed, strict=False):
            registered.load(thing, state, on_gpu, self.algorithm.parameters.device)
        del self._unclaimed[: len(things)]

    def optimizer_state(self, known: dict[str, int] | None = None) -> dict[str, Any]:
        """Return the optimizer's state, with the tensors that training changes. known: see `StateSync.state_dict`."""
        self.participant.usage.note_checkpoint()
        state = self.participant.state_sync.state_dict(known)
        state[DECENTRALIZED]["changes"] = self.participant.timing.state()
        return state

    def state_for_script(self) -> dict[str, Any]:
        """Return the result of `DecentralizedOptimizer.state_dict`."""
        return dict(copy_state(self.optimizer_state()))

    def load_from_script(self, state: dict[str, Any]) -> None:
        self.load_optimizer(state)

    def load_optimizer(self, state: dict[str, Any], is_for_all: bool = False) -> None:
        self.replica.refresh()
        self.participant.state_sync.load_state_dict(state, is_for_all)
        self._has_jumped = True
        if "changes" in (own := state.get(DECENTRALIZED, {})):
            self.participant.timing.load_state(own["changes"])

    # For `checkpoint.Checkpoint`

    def checkpoint(self) -> dict[str, Any] | None:
        """Return a copy of the state, with whole tensors, on the process that is to write it. Collective."""
        is_needed = self.is_first or self.replica.is_sharded
        return self._checkpoint(self.is_first, None, lambda state: state) if is_needed else None

    def _checkpoint(
        self, keep: bool, known: dict[str, int] | None, combine: Callable[[dict[str, Any]], dict[str, Any]]
    ) -> dict[str, Any] | None:
        """combine: adds the states of the learner's other ranks."""
        gather = partial(dtensor.whole, keep=keep)
        optimizer = self.replica.whole_state(self.optimizer_state(known))
        others = combine({"optimizer": optimizer, **self.registered_states(lambda value: value)})
        others |= {"optimizer": None, **self.registered_states(gather)}
        optimizer = map_state(gather, optimizer)
        if not keep:
            return None
        optimizer = copy_state(optimizer)
        # Schedulers leave NumPy's numbers, which `weights_only` cannot load
        optimizer["param_groups"], others = unpack(pack([optimizer["param_groups"], others]))
        return others | {"optimizer": optimizer}

    def read_checkpoint(self, read: Callable[[], dict[str, Any] | None]) -> dict[str, Any] | None:
        """Return this process's state from a checkpoint. Only rank 0 needs to see the folder. Collective."""
        readers, found = self.everyone.patient(), list[Any]()

        def read_first() -> bool:
            found.append(read())
            return bool(found[0])

        if not readers.by_first(read_first) or readers.size == 1:
            return found[0] if found else None
        return dict(from_root(found and found[0] | {"model": None}, readers))  # the optimizer's state has the weights

    def load_checkpoint(self, state: dict[str, Any]) -> None:
        """Collective."""
        optimizer: Any = self.algorithm.optimizer
        was_training = schedule_free.is_training(optimizer)
        self.load_optimizer(self.replica.own_state(state["optimizer"]), is_for_all=True)
        self.load_registered(state)
        if was_training:  # it was saved at its evaluation weights
            optimizer.train()

    def note_checkpoint(self, path: Path, step: int) -> None:
        """Called on the learner that has written one, by any thread."""

    @contextmanager
    def requests(self, signals: DeferredSignals) -> Iterator[Callable[[int, int], Asked]]:
        """Yield a function like `on_step`, which returns what any learner's signals ask for at this step."""
        rounds = (Reservations if self.algorithm.asynchronous else Rounds)(self.everyone, signals)
        yield lambda _last, step: rounds.asked(step)
        rounds.close()

    # Around each step

    def prepare_step(self) -> bool:
        """Get the state that this step starts from. Returns False if that has replaced this learner's weights."""
        if self._unclaimed:
            log.warning("the loaded state has %d more objects than register_state() was given", len(self._unclaimed))
            self._unclaimed = []
        return self.participant.agree()

    def begin_step(self) -> None:
        """Called before the average. At this point the script has stepped its schedulers as often as the optimizer."""
        last = self.algorithm.step if self._has_jumped else self._last_step
        self._last_step, self._has_jumped = self.algorithm.step, False
        if self.on_step:
            self.on_step(last, self.algorithm.step)

    def _count_batches(self, steps: int) -> int:
        """Return how many batches all learners have trained on in this learner's step, which counts as `steps`."""
        return steps * len(self.algorithm.learners.training())

    def end_step(self) -> None:
        self.progress.note_step(self._count_batches(self.algorithm.step - self._last_step))
