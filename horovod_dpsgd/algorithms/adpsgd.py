"""AD-PSGD, asynchronous decentralized parallel SGD (Lian et al. 2018, arXiv 1710.06952, Algorithm 1).

    x_j, x_k <- (x_j + x_k) / 2                  atomically, at any time
    x_j      <- x_j - alpha grad L_j(w_j)        w_j: the value of x_j when the computation of the gradient began

No learner waits for another's step, so a slow learner does not slow the others down.
"""

from __future__ import annotations

from collections import Counter

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.gossip import PairAveraging


class ADPSGD(Decentralized):
    """DPSGD without waiting: a learner averages with its partner's current weights, whatever step that is at.

    The partner of a learner's t-th step is drawn from its row of T_t. The two learners of a pair take turns in starting
    the average. Pairs therefore average as often as in DPSGD with `matching`, and AD-PSGD equals it if all learners
    keep the same pace. As in DPSGD, the optimizer's update is applied to the averaged weights, and its state stays
    local.

    Learners take as many steps as they can. `step` counts this learner's.
    """

    name = "adpsgd"
    asynchronous = True
    exchange: PairAveraging

    def make_exchange(self) -> PairAveraging:
        self.learners.check_mpi("AD-PSGD")
        return PairAveraging(self.learners, self.parameters, self.settings.ahead)

    @property
    def staleness(self) -> Counter[int]:
        return self.exchange.staleness

    @property
    def skipped_averages(self) -> int:
        return self.exchange.skipped

    def begin_step(self) -> None:
        rank = self.learners.rank
        partner = self.topology.partner(self.step, rank)
        round_ = self.step // self.topology.period  # every pair meets at most once in a round
        self.exchange.begin(partner if partner is not None and initiates(rank, partner, round_) else None)

    def end_step(self, update: bool = True) -> None:
        if update:
            self.clip_gradients()
        with self.exchange.mixed():  # x_j <- (x_j + x_k) / 2
            if update:
                with self.rescaled():
                    self.update()  # x_j <- x_j - alpha grad L_j(w_j)
        self.exposed_seconds = self.exchange.exposed_seconds
        self.step += 1

    def settle(self) -> None:
        self.exchange.settle()
        self.masters.write_back(updated=False)

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the size of the model, which both learners of a pair send: one its weights, the other the difference.

        With several possible partners this is the expected value, since each draws its own partner.
        """
        partners = self.topology.partners(step, self.learners.rank)
        counted = self.learners.on_other_nodes(partners) if between_nodes else partners
        return self.parameters.nbytes * len(counted) // max(1, len(partners))


def initiates(rank: int, partner: int, round_: int) -> bool:
    """Return whether `rank` starts the average with `partner` in this round. The two learners take turns."""
    return (rank < partner) == ((rank + partner + round_) % 2 == 0)
