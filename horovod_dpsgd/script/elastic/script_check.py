"""Find the habits of DDP scripts that go wrong in an elastic job, before a learner is slow or dies."""

import multiprocessing
from types import FrameType
from typing import Any

from torch import Tensor, nn

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.pytorch import process_groups
from horovod_dpsgd.pytorch.tensors import is_readable
from horovod_dpsgd.script.elastic.role_reads import RoleReads
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.state.registered import tensors_in
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes

FIRST_STEPS = 5  # after which a training loop has shown its habits
METRIC_SIZE = 8  # larger tensors are rather gradients or activations

OWN_STEPS = (
    "the script counts its own steps, so a slow or new learner will evaluate and end at another step than the others. "
    "Write `for interval in optimizer.intervals(steps, loader, every=100): for step, batch in interval:`, or use "
    "optimizer.epochs()"
)
NO_RANK = (
    "the script never calls dpsgd.rank(), so all learners may read the same data: torch.distributed knows only the "
    "ranks of one learner. Divide or seed the data with `rank, world_size = dpsgd.rank(), dpsgd.size()`"
)
LOCAL_METRIC = (
    "%s combines numbers with torch.distributed, which spans only one learner of an elastic job. For a metric of the "
    "whole job, write `value = dpsgd.init().mean_of(value)` inside `with optimizer.averaged():`"
)
NOT_REGISTERED = (
    "averaged() was given a %s that a new learner would not receive, so its initial values would spoil the mean. "
    "Before the loop, call `optimizer.register_state(ema)` with the module or the object that holds it"
)
KEPT_ROLE = (
    "%s reads optimizer.is_first before the training loop, but the role moves to another learner when the first one "
    "dies. Write `if optimizer.is_first:` wherever the script logs or saves, and open a logger there when it is first "
    "needed, as examples/elastic.py does"
)


class ElasticScriptCheck(StepObserver):
    """Logs each of the warnings above at most once, on one learner. registered: the objects of `register_state`."""

    def __init__(self, participant: Participant, registered: list[Any]) -> None:
        self._participant, self._registered = participant, registered
        self._learners = participant.replica.counterparts
        self._warned: set[str] = set()
        self._follows_job, self._role_reads = False, RoleReads()
        self._inputs: list[int] = []  # a checksum for each forward pass of the first steps
        self._readers: dict[int, int] = {}  # the first learner that has reported each checksum of all these
        self._mailbox = self._learners.mailbox("inputs", {"checksum": int})
        self._stop_watching = process_groups.watch_reductions(self._note_reduction)
        participant.usage.on_inputs = self._note_inputs
        participant.observers.append(self)

    def note_step_read(self) -> None:
        """A script that reads the step only before its loop, as in `range(steps_taken, n)`, still counts by itself."""
        self._follows_job |= self._participant.usage.steps > 0

    def note_role_read(self, caller: FrameType) -> None:
        usage, has_batch = self._participant.usage, self._participant.state_sync.progress.pending > 0
        if usage.steps < FIRST_STEPS:
            is_in_loop = bool(usage.steps or self._inputs or has_batch or usage.is_averaging)
            self._role_reads.note(caller, is_in_loop)

    def note_averaged(self, leaves: list[nn.Module | Tensor]) -> None:
        if not (leaves and self._participant.usage.steps):
            return
        weights = [*self._participant.usage.outermost.parameters(), *self._participant.algorithm.held_parameters()]
        modules = nn.ModuleList([thing for thing in self._registered if isinstance(thing, nn.Module)])
        modules.append(self._participant.usage.outermost)
        known = {*weights, *modules.parameters(), *modules.buffers()}
        # A state dict may hold copies, so only shapes can be compared. A tensor unlike any weight may be a metric
        states = [thing.state_dict() for thing in self._registered if not isinstance(thing, nn.Module)]
        shapes = {p.shape for p in weights} - {t.shape for _, t in tensors_in(states)}
        for leaf in leaves:
            tensors = [*leaf.parameters(), *leaf.buffers()] if isinstance(leaf, nn.Module) else [leaf]
            if any(t not in known and t.shape in shapes for t in tensors):
                self._warn(NOT_REGISTERED, type(leaf).__name__)

    def _note_inputs(self, inputs: object) -> None:
        if self._participant.usage.steps < FIRST_STEPS:
            self._inputs.append(hash(tuple(fingerprint(t) for _, t in tensors_in(inputs) if is_readable(t))))

    def _note_reduction(self, tensor: Tensor, caller: str) -> None:
        if LOCAL_METRIC in self._warned or self._participant.is_stepping or tensor.numel() > METRIC_SIZE:
            return
        if tensor.is_floating_point() or (tensor.real > 1).any():  # a flag is no metric
            self._warn(LOCAL_METRIC, caller)

    def end_step(self) -> None:
        partners, reports = self._participant.checks.partners, list(iter(self._mailbox.receive, None))
        if self._participant.usage.steps == FIRST_STEPS - 1:
            if not self._follows_job:
                self._warn(OWN_STEPS)
            if line := self._role_reads.find_kept():
                self._warn(KEPT_ROLE, line)
            # A DataLoader's workers may ask for the rank unseen
            if not (processes.has_asked_for_rank or partners.has_named_batches or multiprocessing.active_children()):
                partners.has_named_batches = True
                self._warn(NO_RANK)
            if len(set(self._inputs)) > 1:  # inputs that never change are not the data
                report = {"checksum": hash(tuple(self._inputs))}
                self._mailbox.send(report, self._learners.training()[0])
                reports.append((self._learners.rank, report))
        for sender, report in reports:
            if (other := self._readers.setdefault(report["checksum"], sender)) != sender:
                partners.warn_about_batches(other, sender, "inputs")

    def finish(self) -> None:
        self._stop_watching()

    def _warn(self, message: str, *arguments: object) -> None:
        is_speaker = self._participant.replica.rank == 0 and self._learners.rank == self._learners.training()[0]
        if is_speaker and message not in self._warned:
            log.warning(message, *arguments)
        self._warned.add(message)
