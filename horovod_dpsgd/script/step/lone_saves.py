"""Give the learners' mean to a rank 0 that takes its model's state dict alone, as in `if rank == 0: torch.save(...)`.

The other scripts make no such call. So rank 0 asks where they are, and a thread of each answers. They lend it their
weights if all have taken the same steps, and cannot go on without it: they are at their end, or in a collective call.
Rank 0 keeps its own weights if one of them trains on, or takes a state dict too, as for a checkpoint of each rank. It
also keeps those that it has loaded or changed by itself since the last step.

Only the entries of that dict are replaced. No model changes, so nothing here can change what is trained.
"""

import math
import sys
import threading
import time
import traceback
from contextlib import nullcontext
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor, distributed

from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.learners import STALL_TIMEOUT, Learners, describe
from horovod_dpsgd.job.waiting import wait_until
from horovod_dpsgd.parameters import running_statistics
from horovod_dpsgd.pytorch import common_calls, ddp, timeline
from horovod_dpsgd.script.checks.model_hooks import ModelUsage
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.step.edited_weights import EditDetector, edited_alike
from horovod_dpsgd.script.step.step_reports import READ_EVERY

# Seconds for which rank 0 waits to learn what the others do. They may be waiting for it by means that cannot be seen,
# such as a file or a call of Horovod. A script that has done so once is likely to do it again
PATIENCE = 30.0
LATER_PATIENCE = 2.0
ASK_EVERY = 0.05  # seconds between an answer and the next question

_lenders: dict[Group, Learners] = {}  # by job: the same ranks, with connections that no script's thread is blocked in


class Place(NamedTuple):
    """Where a script is.

    Attributes:
        steps: The steps that it has begun. It has begun one by its forward pass.
        calls: The collective calls that it has begun, of this library and of `torch.distributed`.
        is_done: Whether it takes no more steps.
        has_used_weights: Whether it has taken a state dict since its last step, or has entered `averaged()`.
    """

    steps: int
    calls: tuple[int, int]
    is_done: bool
    has_used_weights: bool

    def waits_for(self, other: Place) -> bool:
        """Return whether this script has begun a collective call that the other has not."""
        return any(own > its for own, its in zip(self.calls, other.calls, strict=True))


class Message(Enum):
    """What the ranks send to each other, beside a `Place`."""

    WHERE = auto()
    LEND = auto()  # from rank 0


class LoneSaves(StepObserver):
    """Creating and closing one is collective, in a fixed group whose ranks all hold a whole model."""

    def __init__(self, algorithm: Adaptable, usage: ModelUsage, job: Learners, edit_detector: EditDetector) -> None:
        self._algorithm = algorithm
        self._edit_detector = edit_detector
        self._usage = usage
        self._job = job
        if job.group not in _lenders:
            _lenders[job.group] = describe(job.group.among(range(job.size)))
        self._lenders = _lenders[job.group]
        self._mailbox = job.group.mailbox()
        self._lock = threading.RLock()  # for the mailbox
        self._places: dict[int, Place] = {}  # the answers that have not been read
        self._weights_are_final: timeline.Moment | None = None  # on the GPU
        self._is_in_step = False
        self._is_done = False
        self._patience = PATIENCE
        self._asked_at = -math.inf  # the step of the last state dict
        self._script_thread = threading.get_ident()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="horovod_dpsgd-saves", daemon=True)
        self._thread.start()
        if job.rank == 0:
            usage.on_state_dict = self._give_mean

    def begin_step(self) -> None:
        self._is_in_step = True

    def end_step(self) -> None:
        device = self._algorithm.parameters.device
        self._weights_are_final = timeline.Moment(torch.cuda.current_stream(device) if device.type == "cuda" else None)
        self._is_in_step = False

    def _place(self) -> Place:
        usage = self._usage
        calls = (self._job.whereabouts.collectives, common_calls.so_far())
        is_done = self._is_done or self._is_destroying_group()
        steps = usage.steps + (self._is_in_step or (usage.has_begun_step and not is_done))
        return Place(steps, calls, is_done, usage.has_used_weights)

    def _is_destroying_group(self) -> bool:
        """NCCL may wait for rank 0 in that call, which no count includes."""
        frame = sys._current_frames().get(self._script_thread)
        frames = traceback.walk_stack(frame) if frame else ()
        return any(each.f_code.co_name == distributed.destroy_process_group.__name__ for each, _ in frames)

    # Rank 0

    def _give_mean(self, state: dict[str, Any]) -> bool:
        """Put the mean into the model's state dict, if the others lend their weights. Returns whether they have."""
        steps = self._usage.steps
        is_in_each_step = steps == self._asked_at + 1  # as for a moving average
        self._asked_at = steps
        if not steps or is_in_each_step or self._is_in_step or not self._do_all_lend():
            return False

        self._tell_others(Message.LEND)
        tensors = self._to_average()
        means = {_memory_of(t): t.detach().clone() for t in tensors}
        self._lend(tensors, [means[_memory_of(t)] for t in tensors])
        for key, value in state.items():
            if type(value) is Tensor and value.layout == torch.strided:
                state[key] = means.get(_memory_of(value), value)
        return bool(tensors)

    def _do_all_lend(self) -> bool:
        own = self._place()._replace(steps=self._usage.steps)
        undecided = set(range(1, self._job.size))
        end = time.monotonic() + self._patience
        while undecided and time.monotonic() < end and not self._mailbox.is_lost:
            for rank, place in self._ask(undecided, end).items():
                if place.steps > own.steps or (place.steps == own.steps and place.has_used_weights):
                    return False
                if place.is_done or place.waits_for(own):
                    if place.steps < own.steps:
                        return False
                    undecided.discard(rank)
        if undecided:
            self._patience = LATER_PATIENCE
        return not undecided

    def _ask(self, ranks: set[int], end: float) -> dict[int, Place]:
        """Return where these ranks are now. Those that have not answered at the time `end` are missing."""
        time.sleep(ASK_EVERY)
        with self._lock:  # a rank 0 that is done answers no more
            self._answer()
            self._places = {rank: place for rank, place in self._places.items() if place.is_done and rank == 0}
            for rank in ranks - self._places.keys():
                self._mailbox.send(Message.WHERE, rank)

        def have_answered() -> bool:
            self._answer()
            return ranks <= self._places.keys() or self._mailbox.is_lost or time.monotonic() > end

        wait_until(have_answered, lambda: f"rank {self._job.rank} asks the others where they are", 0)
        return dict(self._places)

    def _tell_others(self, message: Message | Place) -> None:
        with self._lock:
            for rank in range(1, self._job.size):
                self._mailbox.send(message, rank)

    # All ranks

    def _serve(self) -> None:
        while not self._stopped.wait(READ_EVERY):
            if not (self._job.group.uses_mpi and self._job.group.has_ended):
                self._answer()

    def _answer(self) -> None:
        with self._lock:
            for rank, message in iter(self._mailbox.receive, None):
                if message is Message.WHERE:
                    self._mailbox.send(self._place(), rank)
                elif message is Message.LEND:
                    self._lend_from_other_stream()
                else:
                    self._places[rank] = message

    def _to_average(self) -> list[Tensor]:
        """Return the weights, and then BatchNorm's statistics. Collective."""
        model = self._algorithm.model
        own = ddp.ignored(model) | rank_local.kept(model)
        exchanged = set(map(id, self._algorithm.exchanged()))
        weights = [p for p in model.parameters() if id(p) in exchanged or p.requires_grad]
        trained = [t for t in (*weights, *running_statistics(model)) if id(t) not in own and type(t.data) is Tensor]
        return edited_alike(model, trained, self._edit_detector.edits(model), self._lenders)

    def _lend_from_other_stream(self) -> None:
        """The script's own stream may be waiting for rank 0, in a collective call of NCCL."""
        device = self._algorithm.parameters.device
        if self._weights_are_final:
            wait_until(self._weights_are_final.has_passed, lambda: "the GPU has not finished the last step", 0)
        with torch.cuda.stream(torch.cuda.Stream(device)) if device.type == "cuda" else nullcontext():
            self._lend(self._to_average(), None)

    def _lend(self, tensors: list[Tensor], means: list[Tensor] | None) -> None:
        """Contribute to a mean, which rank 0 writes to `means`. Collective."""
        count = sum(isinstance(t, torch.nn.Parameter) for t in tensors)
        for part, is_coded in ((slice(count), self._algorithm.codes_means), (slice(count, None), False)):
            averaging.mean_into(means and means[part], tensors[part], self._lenders, bool(is_coded))

    # The end

    def finish(self) -> None:
        self._is_done = True

    def wait_for_first(self) -> None:
        """At the exit: stay until rank 0 is at its own, or needs this rank for something other than a save."""
        self._is_done = True
        if self._job.rank == 0:
            self._tell_others(self._place())
            return
        own = self._place()
        first = self._places.get(0)
        while not (first and (first.is_done or first.steps > own.steps or self._is_awaited(first, own))):
            first = self._ask({0}, time.monotonic() + (self._job.stall_timeout or STALL_TIMEOUT)).get(0)
            if first is None:
                return

    def _is_awaited(self, first: Place, own: Place) -> bool:
        if not distributed.is_initialized():  # its count of calls is gone
            own = own._replace(calls=(own.calls[0], first.calls[1]))
        return first.waits_for(own)

    def end(self) -> None:
        self._stopped.set()
        self._thread.join()

    def close(self) -> None:
        self.end()  # the thread uses the mailbox
        self._mailbox.close()


def _memory_of(tensor: Tensor) -> tuple[int, torch.Size, torch.dtype]:
    """Return what a parameter and its entries in a state dict have in common."""
    return tensor.data_ptr(), tensor.shape, tensor.dtype
