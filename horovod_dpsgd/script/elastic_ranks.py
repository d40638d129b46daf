"""`DecentralizedOptimizer` in an elastic job whose learners have several ranks, or a sharded model.

The leader (see `job.elastic.ranks`) runs an ordinary optimizer of one rank, on a whole copy of the model. So joining,
exchanges and checkpoints know nothing of ranks. In each call of the script all ranks write their weights to that copy,
the leader makes the call, and all read the result. Only the update itself runs on every rank, on its own shards.
"""

from __future__ import annotations

import functools
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.algorithms.learner_gradients import LearnerGradients, Point
from horovod_dpsgd.algorithms.rescaling import Rescaler
from horovod_dpsgd.job.connecting import describe
from horovod_dpsgd.job.elastic import ranks as elastic_ranks
from horovod_dpsgd.job.elastic.learners import refuse
from horovod_dpsgd.job.signals import DeferredSignals
from horovod_dpsgd.pytorch import ddp, hooks, never_compiled, scaler
from horovod_dpsgd.pytorch.state import is_called_by_dcp, load_unrounded, wait_for_staging
from horovod_dpsgd.script import mean, registered, schedule_free
from horovod_dpsgd.script.checkpoint import Checkpoint
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.progress import Progress
from horovod_dpsgd.script.run import stateful
from horovod_dpsgd.script.schedules import schedulers_among
from horovod_dpsgd.script.whole_copy import WholeCopy, gathered, is_sharded, local, sharded_state


class Rank:
    """One rank's part in the calls of its learner. Creating one is collective.

    inner: on the leader, the optimizer of the copy. step, progress: the leader's after the last call.
    is_copy_newer: whether the copy holds the learner's weights, and the ranks do not.
    update: this rank's update in the current step. The methods named `do_...` run on all ranks, by `on_all`.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, options: dict[str, Any]) -> None:
        job = elastic_ranks.connect()
        self.ranks, self.optimizer, self._is_asynchronous = job.ranks, optimizer, options["asynchronous"]
        self.ranks.stall_timeout = options["stall_timeout"]
        self.ranks.enter("DecentralizedOptimizer()")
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
        heard, overflows = zip(*self.ranks.enter(name, (set(self.signals.heard), has_overflowed)), strict=True)
        self.signals.add(set().union(*heard))
        self.has_overflowed, self.is_copy_newer = any(overflows), False

        def lead() -> Any:
            result = work()
            self.follow_leader()
            return result

        result = self.ranks.lead(lead, self)
        self.has_joined |= joins
        return result

    def on_all(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """On the leader, inside `call`: call a method of this class on every rank."""
        self.ranks.order(method.__name__, *arguments)
        return method(*arguments)

    def follow_leader(self, then_update: bool = False) -> None:
        """On the leader: give all ranks the weights in the copy, and whatever else the job has changed."""
        run = self.inner._run
        has_loaded, self._loads = run.loads != self._loads, run.loads
        # An asynchronous job moves the leader's schedulers to the job's step
        changed = self._others if has_loaded else schedulers_among(self._others) if self._is_asynchronous else []
        news = SimpleNamespace(
            step=run.participant.agreement.step,
            progress={key: value for key, value in vars(self.progress).items() if key != "taken"},
            learners=self.count_learners(),
            groups=copy_state([group | {"params": None} for group in self.optimizer.param_groups]),
            states={k: _to_send(thing) for k, thing in enumerate(self._others) if any(thing is c for c in changed)},
            has_loaded=has_loaded,
        )
        self.on_all(self.do_follow, news, then_update)

    def do_follow(self, news: SimpleNamespace, then_update: bool) -> None:
        self.step, self._learners = news.step, news.learners
        self.model.read(with_frozen=news.has_loaded)
        for copy in self._modules if news.has_loaded else ():
            copy.read()
        if not self.ranks.is_leader:
            self._take_state(news)
        self.ranks.barrier()  # before anybody writes to the copy again
        if then_update and self.update:
            with Rescaler.applied(self.rescaler):
                self.update()
            self.model.write()
            self.ranks.barrier()

    def _take_state(self, news: SimpleNamespace) -> None:
        vars(self.progress).update(news.progress)
        for group, values in zip(self.optimizer.param_groups, news.groups, strict=True):
            for key in values.keys() - {"params"}:
                is_tensor = torch.is_tensor(group.get(key)) and torch.is_tensor(values[key])  # it keeps its device
                group[key] = group[key].copy_(values[key]) if is_tensor else values[key]
        for k, (state, on_gpu) in news.states.items():
            registered.load(self._others[k], state, on_gpu, self.device)

    def register(self, thing: Any) -> None:
        self.ranks.enter("register_state()")
        if isinstance(thing, nn.Module):
            self._modules.append(WholeCopy([thing], self.ranks))
            (thing,) = self._modules[-1].copies
        else:
            self._others.append(thing := stateful(thing))
            if any(is_sharded(t) for _, t in registered.tensors_in(thing.state_dict())):
                raise TypeError(f"a {type(thing).__name__} with sharded tensors cannot be registered: use an nn.Module")
        self.call("register_state()", lambda: self.inner.register_state(thing))

    def do_gather_state(self) -> Any:
        return gathered(self.optimizer.state_dict(), keep=self.ranks.is_leader)

    def do_load_state(self, state: Any = None) -> None:
        """Load the leader's `state` of the optimizer, which has whole tensors."""
        with self.ranks.shared_file(lambda path: torch.save(state, path)) as path:
            state = torch.load(path, "cpu", weights_only=False, mmap=True)
        load_unrounded(self.optimizer, sharded_state(state, self.optimizer))

    def do_rescaler(self, method: str, *arguments: Any) -> None:
        getattr(Rescaler, method)(self.rescaler, *arguments)

    def do_deliver(self, heard: set[signal.Signals]) -> None:
        self.signals.add(heard)
        DeferredSignals.deliver(self.signals)


def _to_send(thing: Any) -> tuple[Any, list[registered.Keys]]:
    state = thing.state_dict()
    return copy_state(state), [keys for keys, t in registered.tensors_in(state) if not t.is_cpu]


class WholeOptimizer(torch.optim.Optimizer):
    """The script's optimizer as the leader's algorithm sees it: it holds the copy, and its state has whole tensors."""

    def __init__(self, rank: Rank) -> None:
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
        self._rank.follow_leader(then_update=not self._rank.has_overflowed)

    def state_dict(self) -> dict[str, Any]:
        rank = self._rank
        return dict(rank.on_all(rank.do_gather_state) if rank.is_sharded else rank.optimizer.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._rank.ranks.order(Rank.do_load_state.__name__)
        self._rank.do_load_state(state_dict)


class LearnerRescaler(Rescaler):
    """Every rank has one. They choose equal factors, because all get what the leader's hears from other learners."""

    rank: Rank

    def applied(self, closure: Any = None) -> Any:
        """Leave it to `Rank.do_follow`: measuring the gradients of shards is collective."""
        return nullcontext(closure)

    def compare(self, own: Tensor, other: Tensor) -> None:
        self.rank.on_all(self.rank.do_rescaler, "compare", own, other)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.rank.on_all(self.rank.do_rescaler, "load_state_dict", {"rescaling": state.get("rescaling", {})})


class LearnerSignals(DeferredSignals):
    """A signal to any rank asks for a checkpoint, and then takes its effect on all ranks."""

    def __init__(self, rank: Rank) -> None:
        super().__init__()
        self._rank = rank

    def add(self, heard: set[signal.Signals]) -> None:
        self.heard |= heard
        self.wants_save |= bool(heard)

    def deliver(self, must_end: bool = False) -> None:
        self._rank.on_all(self._rank.do_deliver, set(self.heard))


class OptimizerOfRanks(DecentralizedOptimizer):
    """The class that a `DecentralizedOptimizer` takes on in such a job. That class describes the methods."""

    _rank: Rank
    _gradients: LearnerGradients | None

    @classmethod
    def adopt(cls, self: Any, model: nn.Module, options: dict[str, Any]) -> None:
        """Finish the construction of a `DecentralizedOptimizer`, or of an object of the script's subclass."""
        if schedule_free.is_training(self.optimizer) is not None or isinstance(self.optimizer, torch.optim.LBFGS):
            raise ValueError(f"{type(self.optimizer).__name__} needs learners of one rank in an elastic job")
        self.__class__ = cls if (kind := type(self)) is DecentralizedOptimizer else type(kind.__name__, (kind, cls), {})
        module = model.module if isinstance(model, DistributedDataParallel) else model
        self._rank = rank = Rank(self.optimizer, module, options | {"mesh": None})
        self.has_overflowed, self._gradients = False, None
        has_ddp = any(isinstance(part, DistributedDataParallel) for part in model.modules())
        if not (has_ddp or rank.is_sharded):
            self._average_gradients(model)
        if rank.inner:
            self.algorithm, self.participant, self._run = rank.inner.algorithm, rank.inner.participant, rank.inner._run
        else:
            of_leader = dict.fromkeys(["stop_at", "note_ends"], lambda _: None)
            self._run = SimpleNamespace(progress=rank.progress, require_fixed_group=refuse, **of_leader)

    def _average_gradients(self, model: nn.Module) -> None:
        """Do what DDP would, unless a forward pass shows that there is one around the model."""
        ranks = describe(self._rank.ranks.group.duplicate(), self._rank.ranks.stall_timeout)
        self._gradients = gradients = LearnerGradients(ranks, self._rank.device, None)
        gradients.add(self.optimizer, model)
        gradients.watch()

        def look_for_ddp() -> None:
            hook.remove()
            if ddp.active():
                self._leave_gradients()

        hook = hooks.before_forward(model, look_for_ddp)

    def _leave_gradients(self) -> None:
        if self._gradients:
            self._gradients.remove(self.optimizer)
        self._gradients = None

    def __repr__(self) -> str:
        return f"DecentralizedOptimizer({self.optimizer!r})"

    @never_compiled
    def step(self, closure: Callable[[], Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        rank, loss = self._rank, None
        if not self.state and is_called_by_dcp():  # which only lets the optimizer make its state
            return self.optimizer.step()
        if not callable(closure):
            args = args if closure is None and not args else (closure, *args)
        elif is_of_pytorch(self.optimizer):
            with torch.enable_grad():
                loss = closure()
        else:  # it may call the closure several times
            raise ValueError(f"{type(self.optimizer).__name__} with a closure needs learners of one rank")
        if self._gradients:
            self._gradients.meet(Point.UPDATE, self.optimizer)
        is_finite = scaler.unscale(self, (p for group in self.param_groups for p in group["params"]))
        rank.update = functools.partial(self.optimizer.step, *args, **kwargs)
        rank.call("step()", lambda: rank.inner.step(), joins=True, has_overflowed=not is_finite)
        self.has_overflowed = rank.has_overflowed
        return loss

    def zero_grad(self, *args: Any, **kwargs: Any) -> None:
        self.optimizer.zero_grad(*args, **kwargs)

    def publish(self) -> None:
        """The leader has done it at the end of the previous step."""

    @property
    def steps_taken(self) -> int:
        if not self._rank.has_joined:
            self._rank.call("the first use of steps_taken, epochs() or is_first", lambda: self._run.step, joins=True)
        return self._rank.step

    @property
    def is_first(self) -> bool:
        _ = self.steps_taken
        return self._rank.ranks.is_leader and self._run.is_first

    def register_state(self, *things: Any) -> None:
        for thing in things:
            self._rank.register(thing)

    def checkpointing(self, folder: str | os.PathLike[str], every: int) -> AbstractContextManager[None]:
        rank = self._rank
        kept = Checkpoint(self._run, Path(folder), every, rank.signals).kept() if rank.inner else None
        return self._block("checkpointing()", kept or rank.signals.listening())

    @contextmanager
    def averaged(self, *others: mean.Weights) -> Iterator[None]:
        rank, leaves = self._rank, list(mean.leaves_of(others))
        rank.ranks.enter("averaged()")
        copy = WholeCopy(leaves, rank.ranks)
        block = rank.inner.averaged(*copy.copies) if rank.inner else nullcontext()
        paused = self._gradients.paused() if self._gradients else nullcontext()
        with paused, restored(map(local, copy.tensors())), self._block("averaged()", block):
            copy.read()
            try:
                yield
            except BaseException:  # only the leader's copy is restored then, so the next call must not overwrite it
                rank.is_copy_newer = True
                raise
            wait_for_staging()

    @contextmanager
    def _block(self, name: str, block: AbstractContextManager[None]) -> Iterator[None]:
        """Enter and leave the leader's `block` as two calls. After an exception no rank waits for another."""
        rank = self._rank
        with ExitStack() as stack, ExitStack() as of_leader:
            if not rank.inner:
                stack.enter_context(block)
            rank.call(name, lambda: of_leader.enter_context(block), joins=True)
            yield
            rank.call(f"the end of {name}", of_leader.close)

    def consensus_distance(self) -> float:
        return float(self._rank.call("consensus_distance()", lambda: self._rank.inner.consensus_distance()))

    def close(self) -> None:
        self._rank.call("close()", lambda: self._rank.inner.close())
        self._leave_gradients()

    def state_dict(self) -> dict[str, Any]:
        """Not collective, so that one rank can save. Only an unsharded model's leader adds weights and step."""
        rank = self._rank
        if rank.is_sharded or not rank.inner or is_called_by_dcp():
            return self.optimizer.state_dict()
        if not rank.is_copy_newer:
            rank.model.write()
        return dict(rank.inner.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        rank = self._rank
        if rank.is_sharded and any(is_sharded(t) for _, t in registered.tensors_in(state_dict)):
            self.optimizer.load_state_dict(state_dict)
        else:
            rank.call("load_state_dict()", lambda: rank.inner.load_state_dict(state_dict))
