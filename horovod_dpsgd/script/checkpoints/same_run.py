"""Keep the checkpoints of different runs apart in an elastic job, where no learner sees the others' disks.

`Membership` compares the runs of the learners that a job begins with. This is for those that come or load later.
A job that has no checkpoint yet may take any learner's. After that, a learner with one of another run is refused.
"""

from pathlib import Path
from typing import Any, Protocol

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.job.elastic.timeouts import STALE
from horovod_dpsgd.script.state.progress import Progress
from horovod_dpsgd.system.checkpoint_choice import MixedRuns

ADVICE = "move the folder away on the host whose run you do not want"


class _ElasticRun(Protocol):
    algorithm: Decentralized
    progress: Progress

    def require_equal(self, values: dict[str, Any]) -> None: ...


class SameRun:
    """One learner's guard.

    Args:
        every: The steps between two checkpoints.
    """

    def __init__(self, run: _ElasticRun, folder: Path, every: int) -> None:
        self._run = run
        self._folder = folder
        self._every = every
        self._has_checkpoint = False
        self._loaded = 0  # the run of this learner's checkpoint, which the job must be

    def before_loading(self, saved: dict[str, Any]) -> None:
        """Call it with the algorithm's state in this learner's checkpoint. The script may have joined already."""
        algorithm = self._run.algorithm
        name = saved["progress"].get("run", 0)
        if self._run.progress.run and algorithm.step >= self._every:
            self._require(name)
        if saved["step"] > STALE * algorithm.topology.local_steps:  # an earlier one may lose to a job that begins
            self._loaded = name
        self._has_checkpoint = True

    def note_save(self) -> None:
        self._has_checkpoint = True

    def check(self) -> None:
        """Call it after loading, and in each step: parts of a job that have begun apart take one name later."""
        progress = self._run.progress
        self._require(self._loaded)
        if progress.run and (self._has_checkpoint or self._run.algorithm.step >= self._every):
            self._run.require_equal(
                {
                    f"run of the checkpoints ({ADVICE})": progress.run,
                    "history of going back (give all hosts the same resume_step)": list(progress.rewinds),
                }
            )

    def _require(self, name: int) -> None:
        if name and name != self._run.progress.run:
            place = f"{self._folder} on {self._run.algorithm.learners.group.host}"
            raise MixedRuns(f"the job and the checkpoints in {place} are of different runs: {ADVICE}")
