"""Let the disks of a job write in stages, so that one that fails does not stop the others."""

from collections.abc import Callable

from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.system.checkpoint_files import CheckpointError


class Failures:
    """The disks that have failed in some stage of writing. All ranks know the same."""

    def __init__(self, disks: Disks) -> None:
        self._disks = disks
        self._problems = [""] * disks.learners.size

    def attempt[Result](self, write: Callable[[], Result]) -> Result | None:
        """Return `write()`, or None if it fails or this rank's disk has failed before. Collective."""
        learners = self._disks.learners
        result = None
        problem = self._problems[learners.rank]
        try:
            if learners.rank not in self.ranks:
                result = write()
        except CheckpointError as error:
            problem = str(error)
        except OSError as error:
            problem = f"cannot write: {error}"
        self._problems = learners.gather(problem)
        return result

    def attempt_by_keepers(self, write: Callable[[], object]) -> None:
        """Like `attempt`, once for each disk."""
        self.attempt(write if self._disks.is_keeper else lambda: None)

    @property
    def ranks(self) -> list[int]:
        """All ranks of the disks that have failed."""
        keeper_of = self._disks.keeper_of
        keepers = {keeper for keeper, problem in zip(keeper_of, self._problems, strict=True) if problem}
        return [rank for rank, keeper in enumerate(keeper_of) if keeper in keepers]

    def error(self) -> CheckpointError:
        """Return the first failure, which names its hosts unless all have it."""
        return CheckpointError(self._disks.learners.first_problem(self._problems))
