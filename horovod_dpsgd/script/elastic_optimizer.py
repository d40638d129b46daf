"""`DecentralizedOptimizer` in an elastic job whose learners have several ranks, or a sharded model.

Its methods forward the script's calls to the learner's leader, through `elastic_ranks`.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.algorithms.learner_gradients import LearnerGradients, Phase
from horovod_dpsgd.job.connecting import describe
from horovod_dpsgd.job.elastic.learners import refuse
from horovod_dpsgd.pytorch import ddp, hooks, never_compiled, scaler
from horovod_dpsgd.pytorch.state import is_called_by_dcp, wait_for_staging
from horovod_dpsgd.script import mean, registered, schedule_free
from horovod_dpsgd.script.checkpoint import Checkpoint
from horovod_dpsgd.script.elastic_ranks import LearnerRank
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.progress import Progress
from horovod_dpsgd.script.whole_copy import WholeCopy, is_sharded, local


@dataclass
class FollowerRun:
    """Stands in for the leader's `Run` on the other ranks."""

    progress: Progress
    require_fixed_group = staticmethod(refuse)
    stop_at = note_ends = staticmethod(lambda _: None)  # the leader reports these to the job


class MultiRankOptimizer(DecentralizedOptimizer):
    """A `DecentralizedOptimizer` becomes an instance of this class in such a job. The base class has the docs."""

    _rank: LearnerRank
    _gradients: LearnerGradients | None

    @classmethod
    def adopt(cls, self: Any, model: nn.Module, options: dict[str, Any]) -> None:
        """Finish the construction of a `DecentralizedOptimizer`, or of an object of the script's subclass."""
        if schedule_free.is_training(self.optimizer) is not None or isinstance(self.optimizer, torch.optim.LBFGS):
            raise ValueError(f"{type(self.optimizer).__name__} needs learners of one rank in an elastic job")
        self.__class__ = cls if (kind := type(self)) is DecentralizedOptimizer else type(kind.__name__, (kind, cls), {})
        module = model.module if isinstance(model, DistributedDataParallel) else model
        self._rank = rank = LearnerRank(self.optimizer, module, options | {"mesh": None})
        self.has_overflowed, self._gradients = False, None
        has_ddp = any(isinstance(part, DistributedDataParallel) for part in model.modules())
        if not (has_ddp or rank.is_sharded):
            self._average_gradients(model)
        if rank.inner:
            self.algorithm, self.participant, self._run = rank.inner.algorithm, rank.inner.participant, rank.inner._run
        else:
            self._run = FollowerRun(rank.progress)

    def _average_gradients(self, model: nn.Module) -> None:
        """Do what DDP would, unless a forward pass shows that there is one around the model."""
        ranks = describe(self._rank.ranks.group.duplicate(), self._rank.ranks.stall_timeout)
        self._gradients = gradients = LearnerGradients(ranks, self._rank.device, None)
        gradients.add(self.optimizer, model)
        gradients.watch()

        def detect_ddp() -> None:
            hook.remove()
            if ddp.active():
                self._stop_averaging_gradients()

        hook = hooks.before_forward(model, detect_ddp)

    def _stop_averaging_gradients(self) -> None:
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
            self._gradients.synchronize(Phase.UPDATE, self.optimizer)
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
        for obj in things:
            self._rank.register(obj)

    def checkpointing(self, folder: str | os.PathLike[str], every: int) -> AbstractContextManager[None]:
        rank = self._rank
        kept = Checkpoint(self._run, Path(folder), every, rank.signals).kept() if rank.inner else None
        return self._block("checkpointing()", kept or rank.signals.listening())

    @contextmanager
    def averaged(self, *others: mean.Weights) -> Iterator[None]:
        rank, leaves = self._rank, list(mean.leaves_of(others))
        rank.ranks.begin_call("averaged()")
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
        with ExitStack() as stack, ExitStack() as leader_stack:
            if not rank.inner:
                stack.enter_context(block)
            rank.call(name, lambda: leader_stack.enter_context(block), joins=True)
            yield
            rank.call(f"the end of {name}", leader_stack.close)

    def consensus_distance(self) -> float:
        return float(self._rank.call("consensus_distance()", lambda: self._rank.inner.consensus_distance()))

    def close(self) -> None:
        self._rank.call("close()", lambda: self._rank.inner.close())
        self._stop_averaging_gradients()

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
