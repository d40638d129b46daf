"""Close an optimizer, also one that a script does not close itself.

Leaving the exchange is collective, so a participant outlives a `DecentralizedOptimizer` that the script has dropped. It
leaves when all learners create their next optimizer, or at exit.
"""

import os

from torch import nn

from horovod_dpsgd.algorithms.averaging import average_
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.groups.find import TORCHRUN
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.parameters import running_statistics
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.script.state import state_sync
from horovod_dpsgd.script.step.edited_weights import Edits, edited_alike
from horovod_dpsgd.script.step.participant import Participant, of_model, open_in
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


def close(participant: Participant) -> None:
    """Leave the exchange, and give the model the mean of the learners. Collective."""
    algorithm = participant.algorithm
    has_ended = participant.job.has_ended
    if not has_ended:
        participant.discard_gradients(is_last=True)
    edits = participant.edit_detector.edits(algorithm.model)  # leaving may still add a partner's average
    participant.leave()
    is_last = not participant.of_model()
    if isinstance(algorithm, Decentralized) and participant.state_sync.weights_may_differ and not has_ended:
        _keep_mean(algorithm, edits, with_whole_model=is_last)
    state_sync.note_closed(algorithm.model)
    if is_last:  # so DDP averages gradients again
        ddp.synchronize(participant.usage.outermost)


def _keep_mean(algorithm: Decentralized, edits: Edits, with_whole_model: bool) -> None:
    """Average the optimizer's parameters. The rest of the model may belong to another that is still open."""
    model = algorithm.model
    learners = algorithm.learners
    algorithm.replica.refresh()
    algorithm.statistics.keep()
    with learners.inside("close()"):
        if is_elastic():  # it cannot gather checksums to find the tensors that differ
            average_(list(algorithm.exchanged()), learners, is_coded=algorithm.codes_means)
            average_(running_statistics(model), learners)
            return
        own = rank_local.find(model, learners)
        rest = [t for t in state_sync.learnt(model) if with_whole_model and id(t) not in own]
        tensors = {id(t): t for t in (*rest, *algorithm.exchanged())}
        to_average = edited_alike(model, list(tensors.values()), edits, learners)
        state_sync.average_differing(model, to_average, learners, algorithm.codes_means)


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
