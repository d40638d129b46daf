"""The bytes that exchanges report, compared with those that follow from the mixing matrices and the learners' nodes."""

import torch
from torch import nn

from horovod_dpsgd import algorithms, gossip, topology
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

NUMEL = 16_000
learners = problems.start(*problems.parser().parse_args().nodes)
net = nn.Module()
net.weights = nn.Parameter(torch.zeros(NUMEL))
model = 4 * NUMEL
ranks = range(learners.size)
pairs = [(j, k) for j in ranks for k in ranks if j != k]
pairs_between_nodes = [(j, k) for j, k in pairs if learners.node_of[j] != learners.node_of[k]]


def total_bytes(sender, step):
    """(all bytes, bytes between nodes), summed over all learners."""
    sent = learners.gather((sender.bytes_sent(step), sender.bytes_sent(step, between_nodes=True)))
    assert all(0 <= away <= everything for everything, away in sent), sent
    return tuple(sum(column) for column in zip(*sent, strict=True))


def count_reads(graph, step, these):
    """The number of these pairs (j, k) in which learner j reads the weights of learner k."""
    matrix = graph.matrix(step)
    return sum(matrix[j, k] > 0 for j, k in these)


for name in ("matching", "ring", "random-ring", "exponential"):
    graph = topology.create(name, learners.size, seed=2)
    for compressed in (False, True):
        exchange = gossip.create(learners, FlatParameters(net), graph, compressed)
        for step in range(8):
            expected = tuple(
                model // (1 + compressed) * count_reads(graph, step, these) for these in (pairs, pairs_between_nodes)
            )
            assert total_bytes(exchange, step) == expected, (name, step)
        exchange.close()
    settings = algorithms.Settings(graph)
    adpsgd = algorithms.find("adpsgd")(torch.optim.SGD(net.parameters(), lr=0.1), net, learners, settings)
    for step in range(8):
        partners = [graph.partners(step, j) for j in ranks]
        away = [sum((j, k) in pairs_between_nodes for k in partners[j]) / max(1, len(partners[j])) for j in ranks]
        expected = (model * sum(map(bool, partners)), sum(int(model * share) for share in away))
        assert total_bytes(adpsgd, step) == expected, (name, step)
    adpsgd.exchange.skipped += 3 + learners.rank
    assert adpsgd.skipped_averages == 3 + learners.rank
    adpsgd.close()

graph = topology.create("hierarchical", learners.size, seed=2, node_of=learners.node_of)
exchange = gossip.create(learners, FlatParameters(net), graph)
for step in range(8):
    matched = sum(graph.partner_node(step, node) is not None for node in range(learners.nodes))
    assert total_bytes(exchange, step)[1] == model * matched, "one model for each node that has a partner"
exchange.close()

summed = gossip.AllReduceExchange(learners, FlatParameters(net), topology.create("complete", learners.size))
ring = [(j, (j + 1) % learners.size) for j in ranks]
each = 2 * model * (learners.size - 1) // learners.size
assert total_bytes(summed, 0) == (learners.size * each, each * sum(edge in pairs_between_nodes for edge in ring))
summed.close()
if learners.rank == 0:
    print("counted")
