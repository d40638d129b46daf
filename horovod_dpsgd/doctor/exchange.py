"""Exchange weights as training does, on this learner's GPU if there is one, and compare the result with eq. 2."""

import statistics
import time

import torch
from torch import nn

from horovod_dpsgd import gossip, topology
from horovod_dpsgd.doctor.findings import OTHER_TRANSPORT, Finding, human
from horovod_dpsgd.gossip.transports import network_trial, one_sided
from horovod_dpsgd.gossip.transports.one_sided import MESSAGES, ONE_SIDED
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters

STEPS = 6
TOLERANCE = 1e-5
NETWORK = "network"  # the title of a finding


def check_exchange(learners: Learners, nbytes: int, device: str) -> list[Finding]:
    """Average `nbytes` of weights with random partners. Collective."""
    # Weights differ by learner and by position, so that neither a wrong partner nor a shifted message goes unnoticed
    pattern = torch.linspace(1, 2, max(1, nbytes // 4), device=device)
    factors = torch.linspace(1, 2, learners.size, dtype=torch.float64)
    parameters = FlatParameters(nn.ParameterList([pattern * float(factors[learners.rank])]))
    graph = topology.create("matching", learners.size)
    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated() if device == "cuda" else 0
    exchange = gossip.create(learners, parameters, graph)
    seconds = []
    for step in range(STEPS):
        seconds.append(_timed_step(exchange))
        factors = torch.from_numpy(graph.matrix(step)) @ factors
    peak = torch.cuda.max_memory_allocated() - before if device == "cuda" else None
    network = None
    if exchange.messages and learners.nodes > 1:
        network = network_trial.find(learners, exchange.messages)
    exchange.close()
    expected = pattern * float(factors[learners.rank])
    errors = learners.gather(float((parameters.parameters[0].detach() - expected).abs().max()))
    wrong = [rank for rank, error in enumerate(errors) if not error <= TOLERANCE]
    if wrong:
        return [Finding("FAIL", "exchange", f"by {_way(exchange)}: the weights of learners {wrong} differ from eq. 2")]

    slowest = max(learners.gather(statistics.median(seconds)))
    size = parameters.nbytes
    memory = f"{peak / size:.2f} times the weights, on the GPU" if peak else "about 2 times the weights, by design"
    found = [
        _judge_route(exchange),
        Finding("ok", "bandwidth", f"{human(size / slowest)}/s each way: {human(size)} in {1e3 * slowest:.3g} ms"),
        Finding("ok", "extra memory", memory),
    ]
    if network and network.warning:
        found.append(Finding("warn", NETWORK, f"{network.description}; {network.warning}"))
    elif network:
        found.append(Finding("ok", NETWORK, network.description))
    return found


def _judge_route(exchange: gossip.Exchange) -> Finding:
    """Report an exchange whose result was right, with a warning if there is a faster route."""
    verdict = f"by {_way(exchange)}: {STEPS} steps equal eq. 2"
    if _is_staged(exchange):
        return Finding("warn", "exchange", f"{verdict}; NCCL needs torchrun, and a GPU for each rank")
    if isinstance(exchange, gossip.HostMemoryExchange) and exchange.window.problem:
        return Finding("warn", "exchange", f"{verdict}; {exchange.window.problem}")
    return Finding("ok", "exchange", verdict)


def check_other_transport(learners: Learners, nbytes: int, device: str) -> list[Finding]:
    """Repeat the exchange between nodes by the transport that training would not choose under MPI. Collective."""
    other = MESSAGES if one_sided.chosen(learners) == ONE_SIDED else ONE_SIDED
    setting = f"{one_sided.VARIABLE}={other}"
    if other == ONE_SIDED and not one_sided.TESTED_LIBRARIES.match(learners.group.name):
        return [Finding("skip", OTHER_TRANSPORT, f"one-sided calls may abort with this MPI: set {setting} to try them")]
    with one_sided.choosing(other):
        found = check_exchange(learners, nbytes, device)
    shown = [finding for finding in found if finding.title in ("exchange", "bandwidth", NETWORK)]
    detail = "; ".join(finding.detail for finding in shown)
    level = "ok" if all(finding.level == "ok" for finding in shown) else "warn"
    return [Finding(level, OTHER_TRANSPORT, f"with {setting}, {detail}")]


def _timed_step(exchange: gossip.Exchange) -> float:
    """Return the seconds to copy, send, compare and mix the weights, with no computation to hide them."""
    exchange.learners.barrier("the doctor's exchange")
    start = time.perf_counter()
    exchange.publish()
    exchange.keep_changed_weights()
    exchange.mix()
    if exchange.parameters.device.type == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter() - start


def _is_staged(exchange: gossip.Exchange) -> bool:
    """Return whether weights on a GPU pass through host memory."""
    return isinstance(exchange, gossip.HostMemoryExchange) and exchange.parameters.device.type == "cuda"


def _way(exchange: gossip.Exchange) -> str:
    if _is_staged(exchange):
        return f"{exchange.route} through host memory"
    return exchange.route
