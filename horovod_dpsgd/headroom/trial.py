"""Run a user's training script for a few steps, with scaled learning rates, and record its losses.

A trial begins with the script's first `DecentralizedOptimizer`. In a script without one it adopts each optimizer of a
model under DistributedDataParallel (DDP), after its first update: by then both exist, and checkpoints are loaded.

Schedulers see the original learning rates. The loss is the value on which `backward()` is called, averaged over the
ranks and without `GradScaler`'s factor. Under DPSGD, each learner uses its own weights. Seeds change the order of
`DistributedSampler` and PyTorch's random numbers, but not the initial weights.
"""

from __future__ import annotations

import atexit
import json
import os
import re
import sys
import time
import traceback
import weakref
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.headroom.adoption import AdoptedOptimizer, trained_by
from horovod_dpsgd.headroom.patches import Call, LossRecorder, around, before_saving, reorder_data
from horovod_dpsgd.headroom.record import Record
from horovod_dpsgd.headroom.spec import ADD_LINE, ALGO, NO_STEP, TRIAL, TrialSpec
from horovod_dpsgd.headroom.undo import Journal
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.state import is_called_by_dcp
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer

DDP_TIMEOUT = 20.0  # seconds for which a script without DecentralizedOptimizer may train without DDP
WRAPS = re.compile(rb"DecentralizedOptimizer|horovod_dpsgd\.integrations")


class TrialAborted(BaseException):
    """Ends the job, also if the script catches every `Exception` of a step."""


def run(namespace: dict[str, Any]) -> None:
    """Run the script of the spec as a trial.

    Args:
        namespace: The globals of the main module.
    """
    if sys.argv[-1].startswith(f"{TRIAL}="):
        os.environ[TRIAL] = sys.argv.pop().partition("=")[2]
    spec = TrialSpec(**json.loads(os.environ[TRIAL]))
    script = Path(spec.script).absolute()
    os.environ.update({ALGO: spec.algo, TRIAL: str(replace(spec, script=str(script)))})
    sys.argv[0] = spec.script
    sys.path[0] = str(script.resolve().parent)
    namespace.update(__file__=str(script), __package__=None, __doc__=None)
    trial = begin()
    try:
        exec(compile(script.read_bytes(), script, "exec", dont_inherit=True), namespace)
    except BaseException as error:
        # Only the first report is kept. Write one even on sys.exit(), or the others' connection errors would be shown
        of_script = error.__traceback__ and error.__traceback__.tb_next
        lines = [] if isinstance(error, SystemExit) else traceback.format_exception(type(error), error, of_script)
        spec.report("traceback", "".join(lines).rstrip())
        trial.record.report_own()  # the job may be ended before exit handlers run
        raise


@cache
def begin() -> Trial:
    """Return this process's trial. One that a shell script has started calls this when it imports the package."""
    return Trial(TrialSpec(**json.loads(os.environ[TRIAL])))


@cache
def _may_wrap_later() -> bool:
    """Return whether the script, or a module that it has imported, names DecentralizedOptimizer or an integration."""
    modules = (module for name, module in sys.modules.copy().items() if not name.startswith("horovod_dpsgd"))
    files = (str(vars(module).get("__file__")) for module in modules if isinstance(module, ModuleType))
    sources = (Path(file) for file in files if not file.endswith(".so"))
    return any(source.is_file() and WRAPS.search(source.read_bytes()) for source in sources)


class Trial:
    """Installs the hooks and patches that observe and control the script in this process."""

    def __init__(self, spec: TrialSpec) -> None:
        self._spec = spec
        self._passes = LossRecorder()
        self.record = Record(spec)
        self._models: weakref.WeakKeyDictionary[DistributedDataParallel, None] = weakref.WeakKeyDictionary()  # in order
        self._adopted: list[AdoptedOptimizer] = []  # keeps them alive: learners collect garbage at different times
        self._optimizers: list[weakref.ref[DecentralizedOptimizer]] = []
        self._may_adopt = True
        self._idle_since: float | None = None
        self._depth = 0  # of nested updates: an optimizer may call its base class, or another optimizer
        self._own_rates: list[tuple[dict[str, Any], Any]] = []
        self._journal = Journal(spec, self._refuse)
        before_saving(self._journal.before_writing)
        register_optimizer_step_pre_hook(self._before_update)
        register_optimizer_step_post_hook(self._after_update)
        around(DistributedDataParallel, "__init__", self._make_ddp)
        around(DecentralizedOptimizer, "__init__", self._wrap)
        around(DecentralizedOptimizer, "join", self._join)
        around(torch.amp.GradScaler, "update", self._update_scaler)
        around(torch.autograd, "backward", self._backward)
        # Being ready for join() costs DDP two all-reduces in each step
        around(SSGD, "take_ddp", lambda take, ssgd, models: take(ssgd, models, spec.is_uneven and not self._may_adopt))
        reorder_data(spec.seed)
        atexit.register(self.record.report_own)

    def _open(self) -> list[DecentralizedOptimizer]:
        return [optimizer for ref in self._optimizers if (optimizer := ref()) and not optimizer.participant.is_closed]

    # Start of the trial

    def _make_ddp(self, make: Call, model: DistributedDataParallel, *args: Any, **named: Any) -> None:
        make(model, *args, **named)
        self._models[model] = None
        self._passes.take()  # they belong to no step of this model

    def _update_scaler(self, update: Call, *args: Any, **named: Any) -> None:
        update(*args, **named)
        if not self._optimizers:
            self._passes.take()  # of a step that was left out for an overflow

    def _backward(self, backward: Call, *args: Any, **named: Any) -> None:
        if not self._models:  # else a long first step may be under way
            self._check_ddp_timeout()
        backward(*args, **named)

    def _check_ddp_timeout(self) -> None:
        self._idle_since = self._idle_since or time.monotonic()
        if not self._optimizers and time.monotonic() - self._idle_since > DDP_TIMEOUT and not _may_wrap_later():
            self._refuse(NO_STEP)

    def _wrap(self, wrap: Call, optimizer: DecentralizedOptimizer, *args: Any, **named: Any) -> None:
        if self._may_adopt and not isinstance(optimizer, AdoptedOptimizer):
            self._may_adopt = False
            self._passes.take()
            for adopted in self._adopted:  # the script started with plain DDP, and now wraps its optimizer itself
                adopted.close()
        self._idle_since = None  # trial steps of the optimizer may take a while
        wrap(optimizer, *args, **named)
        self.record.learners = replace(
            connect().without_timeout(), while_waiting=optimizer.algorithm.learners.while_waiting
        )
        if self.record.learners.size == 1:
            self._refuse("the launcher starts a single learner, but averaging needs at least two")
        if self._spec.seed and not self._optimizers:
            torch.manual_seed(torch.initial_seed() + self._spec.seed)
        self._optimizers.append(weakref.ref(optimizer))
        # Steps in join() and steps with an overflow have no update, and so no hook
        around(optimizer.participant, "end_step", partial(self._end_step, self._optimizers[-1]))

    def _refuse(self, reason: str) -> NoReturn:
        self._spec.report("refusal", reason)
        raise TrialAborted(reason)

    # Learning rates are scaled only during the update, so schedulers see the script's values

    def _wrapper_of(self, optimizer: Optimizer) -> DecentralizedOptimizer | None:
        """Optimizers that call each other share their parameter groups."""
        groups = set(map(id, optimizer.param_groups))
        return next((other for other in self._open() if groups.intersection(map(id, other.param_groups))), None)

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        if self._depth:
            self._depth += 1
            return
        if not optimizer.state and is_called_by_dcp():  # no training: it only lets the optimizer make its state
            return
        wrapper = self._wrapper_of(optimizer)
        if not (wrapper or (self._may_adopt and trained_by(optimizer, self._models))):
            self._check_ddp_timeout()
            return
        if isinstance(wrapper, AdoptedOptimizer) and not wrapper.is_in_step:
            self._refuse(f"the script has replaced its optimizer's step(), or calls it under another name. {ADD_LINE}")
        self._depth = 1
        self._own_rates = [(group, group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None]
        if wrapper is next(iter(self._open()), None):
            self.record.rates.append(max(float(group.get("lr") or 0) for group in (wrapper or optimizer).param_groups))
        for group, rate in self._own_rates:
            group["lr"] = rate * self._spec.scale

    def _after_update(self, optimizer: Optimizer, *_: object) -> None:
        is_outermost = self._depth == 1
        self._depth = max(0, self._depth - 1)
        if not is_outermost:
            return
        for group, rate in self._own_rates:
            group["lr"] = rate
        if self._may_adopt and not self._wrapper_of(optimizer):
            self._adopt(optimizer)

    def _adopt(self, optimizer: Optimizer) -> None:
        for earlier in self._adopted:
            if earlier.optimizer is optimizer:
                self._refuse(f"several optimizers update the same parameters. {ADD_LINE}")
            if set(parameters_of(earlier)) <= set(parameters_of(optimizer)):
                earlier.close()  # the script has replaced it, as after unfreezing layers
        try:
            self._adopted.append(AdoptedOptimizer(optimizer, trained_by(optimizer, self._models)))
        except ValueError as error:
            self._refuse(f"headroom cannot run the script unchanged: {error}")
        self._note_step(self._adopted[-1])

    # With several optimizers, only the steps of the first open one are counted

    def _end_step(self, ref: weakref.ref[DecentralizedOptimizer], end_step: Call, is_updated: bool) -> None:
        end_step(is_updated)
        optimizer = ref()
        if optimizer:
            self._note_step(optimizer)

    def _note_step(self, optimizer: DecentralizedOptimizer) -> None:
        self._journal.removes_new = True
        if optimizer is self._open()[0]:
            is_overlapped = not isinstance(optimizer.algorithm, SSGD) or optimizer.algorithm.is_overlapped
            self.record.add(self._passes.take(), overlapped=is_overlapped, adopted=self._may_adopt)
            if self.record.is_complete and _joins_by_ddp(optimizer):
                optimizer.participant.join()  # other learners may have run out of batches, and be waiting in join()
            self.record.end_if_complete()

    def _join(self, join: Call, optimizer: DecentralizedOptimizer) -> None:
        self.record.facts["joins"] = True
        first = next(iter(self._open()), optimizer)
        before = first.steps_taken
        join(optimizer)
        if _joins_by_ddp(optimizer):  # then this learner has taken no part in the others' steps
            self.record.losses += [None] * (first.steps_taken - before)
            self.record.end_if_complete()


def _joins_by_ddp(optimizer: DecentralizedOptimizer) -> bool:
    return isinstance(optimizer.algorithm, SSGD) and optimizer.algorithm.gradients.uneven is not None
