"""Close the optimizers that a script does not close itself.

Leaving the exchange is collective, so a participant outlives a `DecentralizedOptimizer` that the script has dropped. It
leaves when all learners create their next optimizer, or at exit.
"""

import os

from torch import nn

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.groups.find import TORCHRUN
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.script.step.participant import of_model, open_in
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system.processes import is_elastic


def before_new_optimizer(job: Learners, model: nn.Module) -> None:
    """Warn about likely setup mistakes, and close the optimizers that all learners have dropped. Collective."""
    if job.size == 1 and TORCHRUN in os.environ and not is_elastic():
        log.warning("torchrun has started one process, which averages with nobody: give it --nproc-per-node")
    trained = [other for other in of_model(model, job.group) if other.usage.steps]
    if job.rank == 0 and any(other.replica.counterparts.size > 1 for other in trained):
        log.warning(
            "an open DecentralizedOptimizer has trained this model: all learners continue from learner 0's weights. "
            "Call its close() first, to continue from their mean"
        )
    participants = list(open_in[job.group])
    everyone = job.fixed_group.gather([participant.run() is None for participant in participants])
    for participant, *dropped in zip(participants, *everyone, strict=True):
        if all(dropped):
            participant.leave()


def close_at_exit(job: Group) -> None:
    """The exit handler: close the optimizers that are still open."""
    for participant in open_in[job][::-1]:
        participant.usage.warn_at_exit()
        if job.uses_mpi and isinstance(participant.algorithm, Decentralized):
            exchange = participant.algorithm.exchange
            exchange.learners = exchange.learners.without_timeout()  # another learner may still evaluate or save
        try:
            if job.uses_mpi and not job.has_ended:  # leaving needs equal steps, and the last may have been skipped
                participant.discard_gradients(is_last=True)
            participant.leave(together=job.uses_mpi)
        except Exception as error:  # Python would only print it, and the job would hang in MPI_Finalize
            abort(f"{type(error).__name__} at exit: {error}")
