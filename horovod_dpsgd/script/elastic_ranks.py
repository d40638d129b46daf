"""How the leader and the followers of an elastic learner carry out the calls of `elastic_optimizer` together.

The leader (see `job.elastic.ranks`) runs an ordinary optimizer of one rank, on a whole copy of the model. So joining,
exchanges and checkpoints know nothing of ranks. In each call of the script all ranks write their weights to that copy,
the leader makes the call, and all read the result. Only the update itself runs on every rank, on its own shards.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.algorithms.rescaling import Rescaler
from horovod_dpsgd.job.elastic import ranks as elastic_ranks
from horovod_dpsgd.job.signals import DeferredSignals
from horovod_dpsgd.pytorch.state import load_unrounded
from horovod_dpsgd.script import registered
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.progress import Progress
from horovod_dpsgd.script.registered import Keys
from horovod_dpsgd.script.run import stateful
from horovod_dpsgd.script.schedules import schedulers_among
from horovod_dpsgd.script.whole_copy import WholeCopy, gathered, is_sharded, sharded_state


class LeaderState(NamedTuple):
    """What the leader broadcasts to the followers, besides the weights in the copy."""

    step: int
    progress: dict[str, Any]
    learners: float  # the n of `rescale_updates`
    param_groups: list[dict[str, Any]]  # without their parameters
    registered: dict[int, tuple[Any, list[Keys]]]  # by index: a state dict, and the keys of its tensors on a GPU
    has_loaded: bool  # whether the leader has loaded a state since the last broadcast


class LearnerRank:
    """One rank's part in the calls of its learner. Creating one is collective.

    inner: on the leader, the optimizer of the copy. step, progress: the leader's after the last call.
    is_copy_newer: whether the copy holds the learner's weights, and the ranks do not.
    update: this rank's update in the current step. `on_all` runs a method on all ranks.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, options: dict[str, Any]) -> None:
        job = elastic_ranks.connect()
        self.ranks, self.optimizer, self._is_asynchronous = job.ranks, optimizer, options["asynchronous"]
        self.ranks.stall_timeout = options["stall_timeout"]
        self.ranks.begin_call("DecentralizedOptimizer()")
        self.model = WholeCopy([model, *(p for group in optimizer.param_groups for p in group["params"])], self.ranks)
        self.is_sharded = any(map(is_sharded, self.model.tensors()))
        self.device = optimizer.param_groups[0]["params"][0].device
        self.inner: Any = None
        self.step, self.progress, self.signals = 0, Progress(job.size), LearnerSignals(self)
        self.update: Callable[[], object] | None = None
        self.has_joined = self.is_copy_newer = self.has_overflowed = False
        self._modules: list[WholeCopy] = []  # the registered ones
        self._others: list[Any] = []  # what else is registered
        self._loads, self._learners = -1, 1.0
        step = None if self._is_asynchronous else lambda: self.step
        is_enabled = bool(options["rescale_updates"])
        self.rescaler = LearnerRescaler(optimizer, model, lambda: self._learners, is_enabled, step, job.rank == 0)
        self.rescaler.rank, self.count_learners = self, lambda: 1.0

        def start() -> None:
            self.inner = DecentralizedOptimizer(WholeOptimizer(self), self.model.copies[0], **options)
            self.progress, self.inner._run.device = self.inner._run.progress, self.device
            self.progress.count_ranks(job.size)

        self.call("DecentralizedOptimizer()", start)

    def call(self, name: str, work: Callable[[], Any], joins: bool = False, has_overflowed: bool = False) -> Any:
        """Let the leader call `work` on an up-to-date copy, and give all ranks its result and its effects."""
        for copy in () if self.is_copy_newer else (self.model, *self._modules):
            copy.write()
        reports = self.ranks.begin_call(name, (set(self.signals.received), has_overflowed))
        received, overflows = zip(*reports, strict=True)
        self.signals.add(set().union(*received))
        self.has_overflowed, self.is_copy_newer = any(overflows), False

        def work_and_broadcast() -> Any:
            result = work()
            self.broadcast_state()
            return result

        result = self.ranks.run_on_leader(work_and_broadcast, self)
        self.has_joined |= joins
        return result

    def on_all(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """On the leader, inside `call`: call a method of this class on every rank."""
        self.ranks.send_command(method.__name__, *arguments)
        return method(*arguments)

    def broadcast_state(self, then_update: bool = False) -> None:
        """On the leader: give all ranks the weights in the copy, and whatever else the job has changed."""
        run = self.inner._run
        has_loaded, self._loads = run.loads != self._loads, run.loads
        # An asynchronous job moves the leader's schedulers to the job's step
        changed = self._others if has_loaded else schedulers_among(self._others) if self._is_asynchronous else []
        state = LeaderState(
            step=run.participant.state_sync.step,
            progress={key: value for key, value in vars(self.progress).items() if key != "taken"},
            learners=self.count_learners(),
            param_groups=copy_state([group | {"params": None} for group in self.optimizer.param_groups]),
            registered={k: _to_send(obj) for k, obj in enumerate(self._others) if any(obj is c for c in changed)},
            has_loaded=has_loaded,
        )
        self.on_all(self.apply_leader_state, state, then_update)

    def apply_leader_state(self, state: LeaderState, then_update: bool) -> None:
        self.step, self._learners = state.step, state.learners
        self.model.read(with_frozen=state.has_loaded)
        for copy in self._modules if state.has_loaded else ():
            copy.read()
        if not self.ranks.is_leader:
            self._load_leader_state(state)
        self.ranks.barrier()  # before anybody writes to the copy again
        if then_update and self.update:
            with Rescaler.applied(self.rescaler):
                self.update()
            self.model.write()
            self.ranks.barrier()

    def _load_leader_state(self, state: LeaderState) -> None:
        vars(self.progress).update(state.progress)
        for group, values in zip(self.optimizer.param_groups, state.param_groups, strict=True):
            for key in values.keys() - {"params"}:
                is_tensor = torch.is_tensor(group.get(key)) and torch.is_tensor(values[key])  # it keeps its device
                group[key] = group[key].copy_(values[key]) if is_tensor else values[key]
        for k, (state_dict, on_gpu) in state.registered.items():
            registered.load(self._others[k], state_dict, on_gpu, self.device)

    def register(self, obj: Any) -> None:
        self.ranks.begin_call("register_state()")
        if isinstance(obj, nn.Module):
            self._modules.append(WholeCopy([obj], self.ranks))
            (obj,) = self._modules[-1].copies
        else:
            self._others.append(obj := stateful(obj))
            if any(is_sharded(t) for _, t in registered.tensors_in(obj.state_dict())):
                raise TypeError(f"a {type(obj).__name__} with sharded tensors cannot be registered: use an nn.Module")
        self.call("register_state()", lambda: self.inner.register_state(obj))

    def gather_optimizer_state(self) -> Any:
        return gathered(self.optimizer.state_dict(), keep=self.ranks.is_leader)

    def load_optimizer_state(self, state: Any = None) -> None:
        """Load the leader's `state` of the optimizer, which has whole tensors."""
        with self.ranks.shared_file(lambda path: torch.save(state, path)) as path:
            state = torch.load(path, "cpu", weights_only=False, mmap=True)
        load_unrounded(self.optimizer, sharded_state(state, self.optimizer))

    def call_rescaler(self, method: str, *arguments: Any) -> None:
        getattr(Rescaler, method)(self.rescaler, *arguments)

    def deliver_signals(self, received: set[signal.Signals]) -> None:
        self.signals.add(received)
        DeferredSignals.deliver(self.signals)


def _to_send(obj: Any) -> tuple[Any, list[Keys]]:
    state = obj.state_dict()
    return copy_state(state), [keys for keys, t in registered.tensors_in(state) if not t.is_cpu]


class WholeOptimizer(torch.optim.Optimizer):
    """The script's optimizer as the leader's algorithm sees it: it holds the copy, and its state has whole tensors."""

    def __init__(self, rank: LearnerRank) -> None:
        self._rank, self.of_whole_tensors = rank, rank.optimizer

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        groups, wholes = self.of_whole_tensors.param_groups, self._rank.model.of
        return [group | {"params": [wholes[id(p)] for p in group["params"]]} for group in groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self.of_whole_tensors.state

    def make_rescaler(self, _optimizer: object, _model: object, learners: Callable[[], float], *_: Any) -> Rescaler:
        self._rank.count_learners = learners
        return self._rank.rescaler

    def step(self) -> None:  # type: ignore[override]
        self._rank.broadcast_state(then_update=not self._rank.has_overflowed)

    def state_dict(self) -> dict[str, Any]:
        rank = self._rank
        return dict(rank.on_all(rank.gather_optimizer_state) if rank.is_sharded else rank.optimizer.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._rank.ranks.send_command(LearnerRank.load_optimizer_state.__name__)
        self._rank.load_optimizer_state(state_dict)


class LearnerRescaler(Rescaler):
    """Every rank has one. They choose equal factors, because all get what the leader receives from other learners."""

    rank: LearnerRank

    def applied(self, closure: Any = None) -> Any:
        """Leave it to `LearnerRank.apply_leader_state`: measuring the gradients of shards is collective."""
        return nullcontext(closure)

    def compare(self, own: Tensor, other: Tensor) -> None:
        self.rank.on_all(self.rank.call_rescaler, "compare", own, other)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.rank.on_all(self.rank.call_rescaler, "load_state_dict", {"rescaling": state.get("rescaling", {})})


class LearnerSignals(DeferredSignals):
    """A signal to any rank asks for a checkpoint, and then takes effect on all ranks."""

    def __init__(self, rank: LearnerRank) -> None:
        super().__init__()
        self._rank = rank

    def add(self, received: set[signal.Signals]) -> None:
        self.received |= received
        self.wants_save |= bool(received)

    def deliver(self, must_end: bool = False) -> None:
        self._rank.on_all(self._rank.deliver_signals, set(self.received))
