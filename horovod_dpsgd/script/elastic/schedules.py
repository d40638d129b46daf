"""Keep learning rate schedulers at the job's step, which may advance by zero or several during one local step."""

import copy
from collections.abc import Iterable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from horovod_dpsgd.system.instances import instances_of


class SchedulerCorrection:
    """Corrects a scheduler that the script steps after each of its own steps or epochs, and leaves any other alone."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._scheduler = scheduler
        self._is_per_step = False
        self._missed = 0
        self._was_idle = self._is_due = False  # whether a step has not advanced it; whether `correct` is pending

    def note_step(self, advance: int) -> None:
        """Call it after a learner's step, before the script steps the scheduler.

        Args:
            advance: The job's steps in it.
        """
        self._advance = advance
        self._position = _position(self._scheduler)
        self._ends = 0
        self._is_due = True
        self._is_after_epoch = False
        if not advance:
            groups = self._scheduler.optimizer.param_groups
            values = [{key: value for key, value in group.items() if key != "params"} for group in groups]
            self._state, self._values = copy.deepcopy((self._scheduler.state_dict(), values))

    def note_ends(self, ends: int) -> None:
        """Call it between the last batch of an epoch and the script's code after it.

        Args:
            ends: The epochs that are over.
        """
        self._is_per_step |= _position(self._scheduler) > self._position and not self._was_idle
        self._ends = ends  # 0 if it has caught up exactly to the end of an epoch
        self._is_after_epoch = True

    def correct(self, is_at_stop: bool) -> None:
        """Undo or repeat the script's call. That waits for the next step, as OneCycleLR cannot go beyond its end.

        Args:
            is_at_stop: Whether the step may have ended an epoch, after which scripts step other schedulers, too.
        """
        if not self._is_due:  # with a closure a step is prepared twice
            return
        scheduler = self._scheduler
        self._is_due = False
        moved = _position(scheduler) - self._position  # accelerate steps it once for each learner
        if moved <= 0:
            self._was_idle = True
            return
        self._is_per_step |= not (is_at_stop or self._is_after_epoch)
        self._missed += moved * max(0, self._advance - 1)
        if (self._is_per_step or self._is_after_epoch) and not self._advance:
            scheduler.load_state_dict(self._state)
            for group, values in zip(scheduler.optimizer.param_groups, self._values, strict=True):
                group.update(values)
        for _ in range(self._missed if self._is_per_step else self._ends - moved):
            scheduler.step()
        if self._is_per_step:
            self._missed = 0


def schedulers_among(things: Iterable[object]) -> list[LRScheduler]:
    return [thing for thing in things if isinstance(thing, LRScheduler) and not isinstance(thing, ReduceLROnPlateau)]


def has_unregistered_scheduler(optimizer: Optimizer, registered: list[Any]) -> bool:
    """Return whether a group has an `LRScheduler`, although no registered object is or holds one for that group."""

    def groups_of(things: Iterable[object]) -> set[int]:
        optimizers = (getattr(thing, "optimizer", None) for thing in things)
        return {id(group) for each in optimizers for group in getattr(each, "param_groups", ())}

    attributes = (value for thing in registered for value in getattr(thing, "__dict__", {}).values())
    suspects = {id(group) for group in optimizer.param_groups if "initial_lr" in group}
    suspects -= groups_of([*registered, *schedulers_among(attributes)])
    # Scripts set that key themselves too, and an optimizer does not know its schedulers
    return bool(suspects and suspects & groups_of(instances_of(LRScheduler)))


def _position(scheduler: Any) -> int:
    return int(scheduler.last_epoch) if hasattr(scheduler, "last_epoch") else _position(scheduler._schedulers[0])
