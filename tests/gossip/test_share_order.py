"""With the topology `doubling`, all weights reach all learners, whatever their number and the compression."""

import numpy as np
import pytest

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.rescaling import partners
from horovod_dpsgd.gossip.codecs import share_order

CHUNKS = 960


def exchanges_of(chunk, share, period, count):
    firsts = np.array([share_order.interleaved(CHUNKS, share, period, exchange) for exchange in range(count)])
    return np.flatnonzero((chunk - firsts) % CHUNKS < share)


@pytest.mark.parametrize("share", [960, 950, 480, 475, 320, 240, 160, 120, 119, 30])
def test_each_chunk_meets_every_distance_once_in_as_many_passes(share):
    for period in range(1, 8):
        for chunk in (0, 333, CHUNKS - 1):
            exchanges = exchanges_of(chunk, share, period, period * -(-CHUNKS // share))
            assert set(exchanges % period) == set(range(period))


@pytest.mark.parametrize("shares", [1, 2, 4, 8, 16])
def test_on_eight_hosts_a_chunk_is_averaged_at_even_intervals(shares):
    assert set(np.diff(exchanges_of(100, CHUNKS // shares, 3, 200))) == {shares}


@pytest.mark.parametrize("shares", [1, 2, 3, 4])
def test_a_chunk_reaches_the_mean_of_any_number_of_learners_also_if_some_are_absent(shares):
    graphs = [topology.Doubling(size) for size in (*range(2, 18), 32)]
    for present in range(2, 8):
        graphs.append(topology.Present(topology.Doubling(8)))
        topology.restrict(graphs[-1], range(present))
    for graph in graphs:
        present = len(getattr(graph, "places", range(graph.size)))
        period = topology.Doubling(graph.size).period  # which the codec has read at the start
        mixed = np.eye(graph.size)
        for exchange in exchanges_of(100, CHUNKS // shares, period, 30 * shares):
            mixed = graph.matrix(int(exchange)) @ mixed
        np.testing.assert_allclose(mixed[:present, :present], 1 / present, atol=0.01)


@pytest.mark.parametrize("size", [4, 16, 32])
def test_the_profiles_of_second_moments_meet_every_distance_too(size):
    doubling = topology.Doubling(size)
    meetings = [partners.meeting(doubling, step) for step in range(300) if partners.are_profiles_due(doubling, step)]
    assert len({graph.partner(turn, 0) for graph, turn in meetings}) == doubling.period
