"""Mixing without training, by every exchange: the mixing matrices multiply the weights, and their mean stays."""

import ctypes
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest
import torch

from horovod_dpsgd import gossip, topology
from horovod_dpsgd.gossip.transports import hierarchical, host_memory, shared_memory
from horovod_dpsgd.gossip.transports.staging import Staging
from horovod_dpsgd.job.groups import mpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems
from tests.support.forms import IS_LONG

ctypes.CDLL(None).mallopt(-6, 128)  # M_PERTURB: memory that nobody has written holds huge numbers
mpi.LARGEST = 100  # bytes, so that weights travel in several messages
BFLOAT16 = 2.0**-8  # the largest relative error of rounding to bfloat16
NARROW = [(torch.bfloat16, torch.bfloat16), (torch.float16, torch.float16), (torch.bfloat16, torch.float32)]


class LateCopies(Staging):
    """Copies like a GPU: copies finish later, in order, while the learner continues."""

    at_once = False

    def __init__(self) -> None:
        self._stream = ThreadPoolExecutor(1)
        self._last = self._stream.submit(bool)  # a single learner copies nothing

    def copy_out(self, weights, area):
        self._last = self._stream.submit(self._copy, weights, area)

    def _copy(self, weights, area):
        time.sleep(2e-3)
        area.copy_(weights)

    def copied_out(self):
        return self._last.done()

    def finish_copy_out(self):
        self._last.result()

    def copy_in(self, areas):
        return [area.clone() for area in areas]


def late(learners, parameters, graph):
    with mock.patch.object(host_memory, "staging", return_value=LateCopies()):
        return gossip.HostMemoryExchange(learners, parameters, graph)


def late_by_nodes(learners, parameters, graph):
    with mock.patch.object(hierarchical, "staging", return_value=LateCopies()):
        return gossip.NodeExchange(learners, parameters, graph)


def without_memory(learners, parameters, graph):
    """The last learner finds no space, so that its node uses messages. Other nodes keep their shared memory."""
    free = 0 if learners.rank == learners.size - 1 else 2**40
    with mock.patch.object(shared_memory, "free_space", return_value=(free, "/dev/shm")):
        exchange = gossip.create(learners, parameters, graph)
    if graph.name == "hierarchical":
        assert exchange.route.startswith("all-reduce") or learners.local_size == learners.size == 1
        return exchange
    is_affected = learners.shares_memory_with(learners.size - 1)
    assert exchange.window.ranks == ({learners.rank} if is_affected else set(learners.local_ranks))
    return exchange


parser = problems.parser()
parser.add_argument("--topologies", nargs="+", default=topology.TOPOLOGIES, help="to use where any topology works")
given = parser.parse_args()
ALL, SUMS = tuple(given.topologies), ("complete", "hierarchical")
# How each exchange is made, the largest error allowed, and the topologies it is tested with. "by partners" has only
# those for which `create` chooses another exchange.
EXCHANGES = {
    "chosen": (gossip.create, 1e-12, ALL),
    "by nodes": (gossip.NodeExchange, 1e-12, ("complete",)),
    "summed": (gossip.AllReduceExchange, 1e-12, ("complete",)),
    "ahead": (partial(gossip.create, publishes_early=True), 1e-12, ALL),
    "by partners": (gossip.HostMemoryExchange, 1e-12, SUMS),
    "without memory": (without_memory, 1e-12, ("ring", "hierarchical")),
    "copied late": (late, 1e-12, ALL),
    "copied late, by nodes": (late_by_nodes, 1e-12, ("hierarchical",)),
    "compressed": (partial(gossip.HostMemoryExchange, codec=True), 6 * 2 * BFLOAT16 * 4, ALL),  # steps, sides, |w|
}


def check_a_mask(learners: Learners) -> None:
    """-inf stays -inf, and the weights next to it are mixed."""
    makers = {kind: EXCHANGES[kind][0] for kind in ("chosen", "summed", "compressed")}
    for kind, make in (makers | {"compressed mean": partial(gossip.create, codec=True)}).items():
        mask = torch.nn.ParameterList([torch.tensor([-torch.inf, learners.rank], device=problems.DEVICE)])
        exchange = make(learners, FlatParameters(mask), topology.create("complete", learners.size))
        exchange.mix()
        exchange.close()
        assert mask[0].tolist() == [-torch.inf, pytest.approx((learners.size - 1) / 2, abs=0.02)], kind


def check_the_compressed_mean(learners: Learners) -> None:
    """Learners that differ by less than bfloat16 resolves keep their mean, and those far apart come together."""
    for distance in (1e-4, 1.0):
        start = torch.linspace(1, 2, 101, device=problems.DEVICE) + distance * learners.rank
        weights = torch.nn.ParameterList([start.clone()])
        graph = topology.create("complete", learners.size)
        exchange = gossip.create(learners, FlatParameters(weights), graph, codec=True)
        for _ in range(3):
            exchange.mix()
        exchange.close()
        mean = learners.mean(start)
        torch.testing.assert_close(learners.mean(weights[0].detach()), mean, rtol=0, atol=min(0.02, distance))
        torch.testing.assert_close(weights[0].detach(), mean, rtol=0, atol=0.05)


def check_masks_in_pairs(learners: Learners) -> None:
    """A mask stays, also in a later tensor of a block. One thread averages in another way."""
    graph, results, before = topology.create("matching", learners.size, seed=1), [], torch.get_num_threads()
    for threads in (1, 2):
        torch.set_num_threads(threads)
        problems.seed(learners.rank)
        weights = torch.nn.ParameterList([torch.randn(size, device=problems.DEVICE) for size in (70, 50, 9)])
        weights[1].data[40] = -torch.inf
        everyone = learners.gather(problems.flat(weights))
        expected = sum(share * everyone[k] for k, share in graph.row(0, learners.rank).items())
        exchange = gossip.create(learners, FlatParameters(weights), graph)
        exchange.mix()
        exchange.close()
        results.append(problems.flat(weights))
        torch.testing.assert_close(results[-1], expected)
    torch.set_num_threads(before)
    assert torch.equal(*results)


def check_16_bit_sums(learners: Learners) -> None:
    """Learners that differ in the last places keep their sum, and come together. A mask and a power of two stay."""
    makers = dict.fromkeys(ALL, gossip.create)
    makers["complete, summed"] = gossip.AllReduceExchange
    makers["complete, rounded"] = partial(gossip.create, codec=True)
    narrow = NARROW if IS_LONG or problems.DEVICE == "cpu" else NARROW[:1]
    for (name, make), dtypes in itertools.product(makers.items(), narrow):
        if "rounded" in name and set(dtypes) != {torch.bfloat16}:
            continue
        problems.seed(learners.rank)
        units = [2.0**-7 if dtype.itemsize > 2 else torch.finfo(dtype).eps for dtype in dtypes]
        values = (1.5 + unit * torch.randint(12, (200,), device=problems.DEVICE) for unit in units)
        weights = torch.nn.ParameterList(each.to(dtype) for each, dtype in zip(values, dtypes, strict=True))
        weights[0].data[:2] = torch.tensor([-torch.inf, 1.0])
        before = torch.stack(learners.gather(problems.flat(weights).double()))
        graph = topology.create(name.split(",")[0], learners.size, seed=1, node_of=learners.node_of)
        exchange = make(learners, FlatParameters(weights), graph)
        for _ in range(8):
            exchange.mix()
        exchange.close()
        after = torch.stack(learners.gather(problems.flat(weights).double()))
        assert torch.equal(after[:, :2], before[:, :2]), (name, dtypes)
        errors = (after - before)[:, 2:].sum(0) / max(units)
        if "rounded" in name:  # that exchange rounds each learner's distance from the mean
            assert errors.abs().mean() < 0.2, errors.abs().mean()
        else:
            assert errors.abs().max() < 1e-3, (name, dtypes, errors.abs().max())
        spreads = [(t[:, 2:] - t[:, 2:].mean(0)).norm() for t in (before, after)]
        assert spreads[1] <= 0.4 * spreads[0], (name, dtypes, spreads)


def check(learners: Learners) -> None:
    for kind, (make, tolerance, names) in EXCHANGES.items():
        if kind.startswith(("copied late", "without memory")) and problems.DEVICE != "cpu":
            continue
        if kind == "by nodes" and learners.nodes > 1:
            continue
        for name in names:
            net = problems.model()
            problems.seed(learners.rank)
            for p in net.parameters():
                p.data.normal_().clamp_(-4, 4)
            start = problems.flat(net)
            graph = topology.create(name, learners.size, seed=1, node_of=learners.node_of)
            exchange = make(learners, FlatParameters(net), graph)
            product = torch.eye(learners.size, dtype=torch.float64, device=problems.DEVICE)
            for step in range(6):
                exchange.publish()
                exchange.mix()
                product = torch.from_numpy(graph.matrix(step)).to(problems.DEVICE) @ product
            torch.testing.assert_close(learners.mean(problems.flat(net)), learners.mean(start), rtol=0, atol=1e-12)
            expected = product[learners.rank] @ torch.stack(learners.gather(start))
            torch.testing.assert_close(problems.flat(net), expected, rtol=0, atol=tolerance)
            exact = torch.allclose(problems.flat(net), expected, rtol=0, atol=1e-9)
            assert exact or kind == "compressed"
            assert not exact or kind != "compressed" or learners.size == 1, "compression rounds"
            exchange.close()
            torch.testing.assert_close(problems.flat(net), expected, rtol=0, atol=tolerance)
    check_a_mask(learners)
    check_16_bit_sums(learners)
    check_masks_in_pairs(learners)
    check_the_compressed_mean(learners)
    if learners.rank == 0:
        print("kept")


problems.on_each(given.nodes, check)
