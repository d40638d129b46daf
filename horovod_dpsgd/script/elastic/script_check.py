"""Find the habits of DDP scripts that go wrong in an elastic job, before a learner is slow or dies."""

from typing import Any

from torch import Tensor, nn

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.pytorch.tensors import is_readable
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.state.registered import tensors_in
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system.once import Once

FIRST_STEPS = 5  # after which a training loop has shown its habits

OWN_STEPS = (
    "the script counts its own steps, so a slow or new learner will evaluate and end at another step than the others. "
    "Write `for interval in optimizer.intervals(steps, loader, every=100): for step, batch in interval:`, or use "
    "optimizer.epochs()"
)
NOT_REGISTERED = (
    "averaged() was given a %s that a new learner would not receive, so its initial values would spoil the mean. "
    "Before the loop, call `optimizer.register_state(ema)` with the module or the object that holds it"
)


class ElasticScriptCheck(StepObserver):
    """Logs each of the warnings above at most once, on one learner.

    Args:
        registered: The objects of `register_state`.
    """

    def __init__(self, participant: Participant, registered: list[Any]) -> None:
        self._participant = participant
        self._registered = registered
        self._learners = participant.replica.counterparts
        self.warn = Once(self._warn_on_one_rank)
        self._follows_job = False
        self._inputs: list[int] = []  # a checksum for each forward pass of the first steps
        self._readers: dict[int, int] = {}  # the first learner that has reported each checksum of all these
        self._mailbox = self._learners.mailbox("inputs", {"checksum": int})
        participant.usage.on_inputs = self._note_inputs
        participant.observers.append(self)

    def note_step_read(self) -> None:
        """A script that reads the step only before its loop, as in `range(steps_taken, n)`, still counts by itself."""
        self._follows_job |= self._participant.usage.steps > 0

    def note_averaged(self, leaves: list[nn.Module | Tensor]) -> None:
        if not (leaves and self._participant.usage.steps):
            return
        weights = [*self._participant.usage.outermost.parameters(), *self._participant.algorithm.held_parameters()]
        modules = nn.ModuleList([thing for thing in self._registered if isinstance(thing, nn.Module)])
        modules.append(self._participant.usage.outermost)
        known = {*weights, *modules.parameters(), *modules.buffers()}
        # A state dict may hold copies, so only shapes can be compared. A vector, or a tensor unlike any weight,
        # may be a metric
        states = [thing.state_dict() for thing in self._registered if not isinstance(thing, nn.Module)]
        shapes = {p.shape for p in weights if p.dim() > 1} - {t.shape for _, t in tensors_in(states)}
        for leaf in leaves:
            tensors = [*leaf.parameters(), *leaf.buffers()] if isinstance(leaf, nn.Module) else [leaf]
            if any(t not in known and t.shape in shapes for t in tensors):
                self.warn(NOT_REGISTERED, type(leaf).__name__)

    def _note_inputs(self, inputs: object) -> None:
        if self._participant.usage.steps < FIRST_STEPS:
            self._inputs.append(hash(tuple(fingerprint(t) for _, t in tensors_in(inputs) if is_readable(t))))

    def end_step(self) -> None:
        partners = self._participant.checks.partners
        reports = list(iter(self._mailbox.receive, None))
        if self._participant.usage.steps == FIRST_STEPS - 1:
            if not self._follows_job:
                self.warn(OWN_STEPS)
            if len(set(self._inputs)) > 1:  # inputs that never change are not the data
                report = {"checksum": hash(tuple(self._inputs))}
                self._mailbox.send(report, self._learners.training()[0])
                reports.append((self._learners.rank, report))
        for sender, report in reports:
            other = self._readers.setdefault(report["checksum"], sender)
            if other != sender:
                partners.warn_about_batches(other, sender, "inputs")

    def _warn_on_one_rank(self, message: str, *arguments: object) -> None:
        is_speaker = self._participant.replica.rank == 0 and self._learners.rank == self._learners.training()[0]
        if is_speaker:
            log.warning(message, *arguments)
