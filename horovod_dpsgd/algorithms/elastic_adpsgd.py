"""AD-PSGD in an elastic job. The step is that of all learners together: a batch for each place makes one."""

from __future__ import annotations

from horovod_dpsgd.algorithms.adpsgd import initiates
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.gossip.elastic_pairs import ElasticPairs
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.topology import restrict


class ElasticADPSGD(Decentralized):
    """`step` may stay the same over a step of this learner, or advance by several.

    stops: `step` never jumps over one of these, so that all learners evaluate and save at the same step.
    """

    name = "adpsgd"
    asynchronous = True
    learners: ElasticLearners
    exchange: ElasticPairs
    stops: frozenset[int] = frozenset()
    _own_steps = 0
    _peers: tuple[Peer, ...] = ()

    def make_exchange(self) -> ElasticPairs:
        return ElasticPairs(self.learners, self.parameters)

    def begin_step(self) -> None:
        """Averages take place at any time."""

    def end_step(self, update: bool = True) -> None:
        self.exchange.settle()  # x_j <- (x_j + x_k) / 2, for each average since the last step
        if update:
            self.clip_gradients()
            with self.rescaled():
                self.update()  # x_j <- x_j - alpha grad L_j(w_j)
        self.stops = frozenset(stop for stop in self.stops if stop > self.step)
        self.step = max(self.step, min([self._count_batch() // self.learners.size, *self.stops]))
        if self.topology.exchange(self._own_steps) is not None:
            self.exchange.publish(self._partner())
        self._own_steps += 1

    def _partner(self) -> int | None:
        """Return whom to ask. A learner asks every second time, so that it sends as much as under DPSGD."""
        rank, step = self.learners.rank, self._own_steps
        restrict(self.topology, {rank, *self.learners.membership.network.training()})
        partner = self.topology.partner(step, rank)
        return partner if partner is not None and initiates(rank, partner, step // self.topology.period) else None

    def _count_batch(self) -> int:
        """Add this learner's batch, and return those of the job.

        Each place has a count that only its learner raises. Whoever knows the highest is right, in any order of news,
        and the batches of a dead learner stay counted.
        """
        network = self.learners.membership.network
        with network.changed:
            before, self._peers = self._peers, tuple(network.peers.values())  # one that has ended since has news, too
            statuses = [network.status, *(peer.status for peer in before + self._peers)]
            known = [status.batches for status in statuses if status.batches]
            batches = [max(counts) for counts in zip(*known, strict=True)] or [self.step] * self.learners.size
            batches[self.learners.rank] += 1
            network.note(batches=batches)
        return sum(batches)

    def settle(self) -> None:
        self.exchange.settle()
        self.masters.write_back(updated=False)

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the size of the model for a step with a partner. That is the mean: others ask at any time."""
        return self.parameters.nbytes * bool(self.topology.partners(step, self.learners.rank))
