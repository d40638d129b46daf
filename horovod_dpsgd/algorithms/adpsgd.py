"""Train by AD-PSGD, asynchronous decentralized parallel SGD (Lian et al. 2018, arXiv 1710.06952, Algorithm 1).

    x_j, x_k <- (x_j + x_k) / 2                  atomically, at any time
    x_j      <- x_j - alpha grad L_j(w_j)        w_j: the value of x_j when the computation of the gradient began

No learner waits for another's step, so a slow learner does not slow the others down.

With `compression="auto"`, a message holds all weights in full precision, all in bfloat16, or a share at four bits each.
A request that is too large for a step would wait in a queue, and then be averaged with newer weights. That preserves
the mean, but raises the loss of both partners. Under MPI, messages are encoded on the CPU, and the learners of one host
average exact weights in shared memory.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import torch

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.gossip import PairAveraging
from horovod_dpsgd.gossip.async_pairs.elastic_pairs import ElasticPairs
from horovod_dpsgd.gossip.async_pairs.pair_coding import PairCoding
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.topology import Matching, restrict


class ADPSGD(Decentralized):
    """DPSGD without waiting: a learner averages with its partner's current weights, whatever step that is at.

    The partner of a learner's t-th step is drawn from its row of T_t. The two learners of a pair alternate in starting
    the average. Pairs therefore average as often as in DPSGD with `matching`, and AD-PSGD equals it if all learners
    keep the same pace. As in DPSGD, the optimizer's update is applied to the averaged weights, and its state stays
    local.

    Learners take as many steps as they can. `step` counts this learner's. In an elastic job it is the step of
    the job, which may stay the same over a step of this learner, or advance by several (see `job.elastic.count`).
    """

    name = "adpsgd"
    asynchronous = True
    exchange: PairAveraging | ElasticPairs

    def make_exchange(self) -> PairAveraging | ElasticPairs:
        learners = self.counterparts
        if isinstance(learners, ElasticLearners):
            return ElasticPairs(learners, self.part, self._make_coding(device=None), self.topology)
        coding = self._make_coding(torch.device("cpu"))  # under MPI the weights that are coded are in host memory
        learners.check_mpi("AD-PSGD")
        return PairAveraging(learners, self.part, self.settings.ahead, coding)

    def _make_coding(self, device: torch.device | None) -> PairCoding:
        """Return what encodes the messages of a pair, on this device or by default on that of the weights."""
        make_codec = self._codec_factory(Matching(2), device)  # in any topology, a learner has one partner in a step
        is_auto = self.settings.compressed == "auto"
        return PairCoding(self.part, make_codec, is_auto, self.topology, self.counterparts.rank, self.replica.size)

    @property
    def staleness(self) -> Counter[int] | None:
        return self.exchange.staleness

    @property
    def skipped_averages(self) -> int:
        return self.exchange.skipped

    def begin_step(self) -> None:
        rank = self.counterparts.rank
        step = self.exchange.step
        topology = self.topology
        restrict(topology, self.counterparts.training())
        partner = topology.partner(step, rank)
        round_ = step // topology.period  # every pair averages at most once in a round
        if partner is not None and not initiates(rank, partner, round_):
            partner = None  # it is the partner's turn to start the average
        self.exchange.begin(partner)

    def end_step(self, update: bool = True) -> None:
        update = self.replica.agree_on_update(update)
        self.has_updated = update
        if update:
            self.clip_gradients()
        self.replica.read()
        own_step = self.exchange.step
        with self.exchange.mixed():  # x_j <- (x_j + x_k) / 2
            self.replica.write_back()
            self._update(update)  # x_j <- x_j - alpha grad L_j(w_j)
            self.replica.read()
            self.step = self.learners.count_batch(self.step)  # in the block, so that this step's request reports it
        self._count_step_alone()
        self.compare_gradients(own_step)
        self.exposed_seconds = self.exchange.exposed_seconds

    def settle(self) -> None:
        self._change_weights(self.exchange.settle)

    def take_averages(self) -> None:
        if isinstance(self.exchange, ElasticPairs):
            self._change_weights(self.exchange.take_averages)
        else:
            self._change_weights(self.exchange.settle)

    def _change_weights(self, change: Callable[[], None]) -> None:
        """Let `change` alter this rank's part of the weights outside a step, and pass the result on to the model."""
        self.replica.read()
        change()
        self.replica.write_back()
        self.masters.write_back(updated=False)
        self.on_change_between_steps()

    def own_state(self) -> dict[str, Any]:
        """The learners of a fixed group resume with their own weights, so their first grids need their distances."""
        distances = self._coding.distances() if isinstance(self.exchange, PairAveraging) else []
        return super().own_state() | ({"distances": distances} if distances else {})

    def load_own_state(self, state: dict[str, Any]) -> None:
        super().load_own_state(state)
        distances = state.get("distances", [])
        if isinstance(self.exchange, PairAveraging) and len(distances) == len(self.part.parameters):
            self._coding.expect(distances)

    def _settle_exchanges(self) -> None:
        if isinstance(self.exchange, PairAveraging):  # a learner of an elastic job restarts by itself
            self.exchange.settle()

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the size of the message that both learners of a pair send. On one node they read whole weights.

        With several possible partners this is the expected value, since each draws its own partner.
        """
        partners = self.topology.partners(step, self.counterparts.rank)
        distant = len(self.counterparts.on_other_nodes(partners))
        near = 0 if between_nodes else len(partners) - distant
        total = near * self.parameters.nbytes + distant * self.exchange.coding.nbytes
        return total // max(1, len(partners))


def initiates(rank: int, partner: int, round_: int) -> bool:
    """Return whether `rank` starts the average with `partner` in this round. The two learners alternate."""
    return (rank < partner) == ((rank + partner + round_) % 2 == 0)
