"""Find ranks that have evaluated the model before they received the checkpoint that rank 0 has loaded.

Rank 0's weights reach the others at the first `step()` or `averaged()`. A forward pass cannot fetch them, because
nothing says that rank 0 runs one too. So the mistake can only be reported afterwards.
"""

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.script.checks.model_hooks import ModelUsage
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes


class EarlyEvaluationCheck:
    """Warns if a rank has evaluated other weights than rank 0's before training began."""

    def __init__(self, algorithm: Algorithm, usage: ModelUsage, is_first: bool) -> None:
        self._algorithm = algorithm
        self._usage = usage
        self._is_due = is_first and not processes.is_elastic()

    def compare(self, learners: Learners) -> None:
        """Call it before the ranks agree on their initial state, or close without one. The first call is collective."""
        if not self._is_due:
            return
        self._is_due = False
        has_evaluated = learners.gather(self._usage.has_evaluated)
        if not any(has_evaluated[1:]):
            return
        checksums = learners.gather(checksum(self._algorithm.named_weights().values()))
        ranks = [rank for rank in range(learners.size) if has_evaluated[rank] and checksums[rank] != checksums[0]]
        if ranks and learners.rank == 0:
            log.warning(
                "rank %d has evaluated weights that differ from rank 0's, so metrics from before the first step may be "
                "wrong. Evaluate inside `with optimizer.averaged():`, where all ranks have the loaded checkpoint",
                ranks[0],
            )
