"""Track where each learner is in its data, for loops that read on from one interval to the next."""

from typing import Any

from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log

SAVED = ("batches", "width", "per_step", "most_per_step", "origin", "steps", "ranks", "has_batch_size", "passes")


class DataPositions:
    """Counts the batches that each learner has trained on, so that any learner's state tells all where to continue.

    Learners know each other's numbers of steps, and assume that a step has as many batches everywhere.

    Attributes:
        batches: The count of each learner. It was up to date when they had taken `steps` since the job's step `origin`.
        width: The samples in one batch of all ranks together. It is 0, and nothing is saved, unless a loop uses the
            counts.
        ranks, has_batch_size: The number of ranks, and whether the batch size is known. If not, `width` equals `ranks`.
            `has_batch_size` is None if a loaded state leaves that to the loader's attribute `batch_size`.
        passes: The passes over its loader that the learner who saved this state had finished.
        per_step, most_per_step: The batches of the last step, and of the largest one.
    """

    def __init__(self, learners: Learners, is_asynchronous: bool) -> None:
        self._learners = learners
        # In any other job all learners take the same steps
        self._leader = learners.leader if is_asynchronous and isinstance(learners, ElasticLearners) else None
        self.load_state_dict({}, step=0)

    @property
    def own(self) -> int:
        return self.batches[self._learners.rank]

    def state_dict(self) -> dict[str, Any]:
        return {"data_positions": {name: getattr(self, name) for name in SAVED}} if self.width else {}

    def load_state_dict(self, state: dict[str, Any], step: int) -> None:
        """Load the result of `state_dict`, among other keys. Without one, assume one batch for each step."""
        size = self._learners.size
        self.batches: list[int] = [step] * size
        self.steps: list[int] = [step] * size
        self.width = self.per_step = self.most_per_step = self.origin = self.ranks = self.passes = 0
        self.has_batch_size: bool | None = False
        self._is_size_assumed = False
        self._is_loaded = True  # and no step has followed yet
        vars(self).update({name: value for name, value in state.get("data_positions", {}).items() if name in SAVED})
        was_asynchronous = self.origin or len(set(self.steps)) > 1
        if len(self.batches) != size or (was_asynchronous and not self._leader):
            self.batches = [max(self.batches)] * size
            self.steps = [step] * size
            self.origin = 0

    def divide_among(self, learners: Learners) -> None:
        """Count for other learners of a fixed group. All have taken the same steps."""
        self._learners = learners
        self.batches = [max(self.batches)] * learners.size
        self.steps = [max(self.steps)] * learners.size

    def set_division(self, ranks: int, batch_size: int | None) -> None:
        """If the data is now divided differently, let all continue after the last sample that any has read."""
        width = ranks * (batch_size or 1)
        is_known = self.has_batch_size and batch_size
        before, now = (self.width, width) if is_known else (self.ranks, ranks)
        self._is_size_assumed |= self._is_loaded and not is_known
        if before not in (0, now) and any(self.batches):
            if not is_known:
                log.warning(
                    "the position in the data is not known: the checkpoint is of %d ranks instead of %d, and one of "
                    "the two runs has no batch size. If a rank's batch size has changed, samples are now repeated or "
                    "skipped. Pass intervals(..., batch_size=N) in both runs, or give the loader that attribute",
                    before,
                    now,
                )
            self.batches = [-(-max(self.batches) * before // now)] * len(self.batches)
        self.width = width
        self.ranks = ranks
        self.has_batch_size = bool(batch_size)

    def restart(self) -> None:
        self.batches = [0] * len(self.batches)
        self.most_per_step = 0

    def note_step(self, step: int, batches: int) -> None:
        if self._is_size_assumed and self.per_step and batches not in (self.per_step, self.most_per_step):
            log.warning(
                "the position in the data is not known: a step has %d batches instead of the checkpoint's %d. If their "
                "size has changed, samples are now repeated or skipped. Pass intervals(..., batch_size=N) in both runs",
                batches,
                self.per_step,
            )
        self._is_loaded = self._is_size_assumed = False
        self.per_step = batches
        self.most_per_step = max(batches, self.most_per_step)
        self.update(step)

    def note_jump(self, step: int) -> None:
        """Count the steps that this learner has skipped. Before its first step it does not know their batches."""
        if self.per_step:
            self.update(step)

    def update(self, step: int) -> None:
        """Add the steps that all have taken since the last update. Collective among the ranks of a learner."""

        def counted(membership: Membership) -> tuple[int, list[int]]:
            membership.count.hear_all(step)
            return membership.count.origin, membership.count.by_place

        origin, steps = self._leader.call(counted) if self._leader else (0, [step] * len(self.steps))
        before = self.steps if origin == self.origin else [0] * len(steps)
        counts = zip(self.batches, before, steps, strict=True)
        self.batches = [batches + max(0, new - old) * self.per_step for batches, old, new in counts]
        self.origin = origin
        self.steps = steps
