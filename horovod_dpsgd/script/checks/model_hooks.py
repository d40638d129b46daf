"""Observe how a script uses its model, to find a DistributedDataParallel around it, or a forgotten `averaged()`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.learner.buffers import BufferBroadcast, shared_buffers
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.pytorch import ddp, devices, hooks
from horovod_dpsgd.script.warnings import log

MIN_EVAL_INTERVAL = 3  # steps. More frequent passes in evaluation mode are part of training, as with a teacher model


class ModelUsage:
    """What a script has done with the model of an algorithm.

    Args:
        before_training: Called before each forward pass of training, with whether DDP would synchronize its gradients.

    Attributes:
        outermost: The model, or the DistributedDataParallel around it.
        steps: The steps taken in this process.
        checkpoint_at: The value of `steps` when the script last took the optimizer's state.
        has_begun_step: Whether a forward pass of training has followed the last step.
        has_used_weights: Whether a state dict, or a mean, was taken since the last step.
        on_state_dict: Gets each state dict that the script takes. Returns whether it has put the mean into it.
        has_evaluated: Whether a forward pass outside `averaged()` has run in evaluation mode, or without gradients.
        buffer_broadcasts: One for each module whose buffers the ranks of this learner share.
    """

    averaged_by = "optimizer"  # what the script calls `averaged()` on, for messages

    def __init__(self, algorithm: Adaptable, model: nn.Module, before_training: Callable[[bool], None]) -> None:
        self.outermost = model
        self._before_training = before_training
        self.steps = self.checkpoint_at = self._evaluated_at = self._maybe_used_at = 0
        self.has_evaluated = self.has_begun_step = self.has_used_weights = False
        self.on_state_dict: Callable[[dict[str, Any]], bool] = lambda _state: False
        self._is_taking_own = False
        self.on_inputs: Callable[[object], None] = lambda _inputs: None  # gets those of each training pass
        self._algorithm = algorithm
        self._model = model.module if isinstance(model, DistributedDataParallel) else model
        self._has_trained = self._has_averaged = self._has_ended = False
        weights_differ = algorithm.replica.counterparts.size > 1 and algorithm.topology is not None
        self.may_warn = algorithm.learners.rank == 0 and weights_differ
        self._handles: list[RemovableHandle] = []
        self.buffer_broadcasts: list[BufferBroadcast] = []
        self._shared_by_framework: dict[nn.Module, None] = {}  # in the same order on all ranks
        replicated = ddp.found_in(model, algorithm.learners.size)  # it may raise, so before the model gets hooks
        self._add_hooks()
        self._take_ddp(replicated)

    def _take_ddp(self, models: list[DistributedDataParallel]) -> None:
        self._algorithm.take_ddp(models)
        for each in models:
            if isinstance(each, ddp.InSubgroup) and each.broadcast_buffers:  # in an elastic job DDP still does it
                self.share_buffers(each.module, around=each)

    def note_new_ranks(self) -> None:
        """Let DDP and the broadcasts of buffers work within the algorithm's new learner. Collective."""
        ddp.synchronize(self.outermost)
        self.buffer_broadcasts = []
        self._take_ddp(ddp.found_in(self.outermost, self._algorithm.learners.size))
        for module in list(self._shared_by_framework):
            self.share_buffers(module)

    def share_buffers(self, module: nn.Module, around: ddp.InSubgroup | None = None) -> None:
        """Broadcast a module's buffers within the learner, as DDP would.

        Without a DDP `around` it, the caller must announce each pass to `buffer_broadcasts`.
        """
        replica = self._algorithm.replica
        if around is None:
            self._shared_by_framework[module] = None
        if not isinstance(replica, Replicated):
            return
        if not shared_buffers(module) or any(each.module is module for each in self.buffer_broadcasts):
            return
        buffers = BufferBroadcast(module, replica.gradients, around)
        self.buffer_broadcasts.append(buffers)
        if around is not None:
            around.broadcast_within = buffers.before_forward

    @contextmanager
    def averaging(self) -> Iterator[None]:
        """Inside the block the model holds the mean. It has no hooks then, which torch.jit.script would refuse."""
        self._has_averaged = self.has_used_weights = True
        had_hooks = bool(self._handles)
        self._remove_hooks()
        try:
            yield
        finally:
            if had_hooks and not self._has_ended:
                self._add_hooks()

    @contextmanager
    def taking_own(self) -> Iterator[None]:
        """Inside the block this library takes the model's state dict, which must have this learner's own weights."""
        self._is_taking_own = True
        try:
            yield
        finally:
            self._is_taking_own = False

    def note_step(self) -> None:
        self.steps += 1
        self.has_begun_step = self.has_used_weights = False

    def note_checkpoint(self) -> None:
        self.checkpoint_at = self.steps

    def end(self) -> None:
        self._has_ended = True
        self._remove_hooks()
        if self._has_trained and self.steps == 0:
            log.warning("DecentralizedOptimizer.step() was never called: nothing has been averaged")

    def warn_at_exit(self) -> None:
        """Warn if the model was used after the last step. Only now is it clear that this was not part of training."""
        if self._maybe_used_at == self.steps != self.checkpoint_at and not self._has_averaged:
            self.warn("saved or evaluated")

    def _add_hooks(self) -> None:
        self._handles = [
            hooks.before_forward(self._model, self._note_forward),
            hooks.after_state_dict(self._model, self._note_state_dict, self._note_saving),
        ]

    def _remove_hooks(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def _note_forward(self, *inputs: object) -> None:
        if devices.is_capturing():  # a CUDA graph would record the exchange
            return
        around = ddp.active()
        if around is not None and around is not self.outermost:  # the optimizer was given the model inside it
            self._take_ddp(ddp.found_in(around, self._algorithm.learners.size))
            self.outermost = around
        if self._model.training and torch.is_grad_enabled():
            self._has_trained = self.has_begun_step = True
            self.on_inputs(inputs)
            self._before_training(isinstance(around, ddp.Unsynchronized) and around.would_synchronize)
            return
        self.has_evaluated = True
        if self._model.training or torch.is_grad_enabled():
            self._note_possible_use()
        else:
            if self.steps >= self._evaluated_at + MIN_EVAL_INTERVAL and not self._has_averaged:
                self.warn("evaluated")
            self._evaluated_at = self.steps

    def _note_possible_use(self) -> None:
        """safetensors saves a state dict without pickling it, and scripts evaluate without `eval()` or `no_grad()`."""
        self._maybe_used_at = self.steps

    def _note_state_dict(self, state: dict[str, Any]) -> bool:
        """Return whether it has this learner's own weights."""
        self.has_used_weights = True
        if not self._is_taking_own and self.on_state_dict(state):
            return False
        self._note_possible_use()
        return True

    def _note_saving(self) -> None:
        if not (self._has_averaged and self.checkpoint_at == self.steps):  # else on purpose, to resume exactly
            self.warn("saved")

    def warn(self, done: str) -> None:
        """Warn once that the model is "saved" or "evaluated" while learners differ, unless it holds their mean."""
        if self.may_warn and self.steps and self._handles:
            self.may_warn = False
            log.warning(
                "the model is %s with learner 0's own weights, which differ from the others'. For their mean, do it "
                "inside `with %s.averaged():`, which every learner enters",
                done,
                self.averaged_by,
            )
