"""Measure how long a codec takes for a rank's weights, on random ones that leave the real exchange alone."""

import torch
from torch import nn

from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.traffic import link_fit
from horovod_dpsgd.algorithms.traffic.auto_topology import MIN_WEIGHTS
from horovod_dpsgd.algorithms.traffic.link_fit import FREE, CodingTime
from horovod_dpsgd.gossip.codecs.codec import Codec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.codecs.signs import SignCodec
from horovod_dpsgd.parameters import FlatParameters, scratch_elements
from horovod_dpsgd.pytorch.devices import time_when_idle
from horovod_dpsgd.topology import Hierarchical, Matching

EXCHANGES = 3  # of which the fastest counts. The first loads kernels, and has nothing to predict from
CPU_WEIGHTS = 2**21  # several batches, which a CPU codes one after the other
GPU_WEIGHTS = 2**26  # enough to outlast the launches


def measure(algorithm: DPSGD) -> CodingTime:
    """Return the time of the codec that `compression=N` would take. It is negligible for a small model."""
    if algorithm.topology.name == Hierarchical.name or algorithm.parameters.numel < MIN_WEIGHTS:
        return FREE
    part = algorithm.part
    on_gpu = min(GPU_WEIGHTS, scratch_elements(algorithm.parameters.nbytes, torch.float32))
    count = min(part.numel, CPU_WEIGHTS if part.device.type == "cpu" else on_gpu)
    generator = torch.Generator(part.device)  # the script's random numbers must not depend on this trial
    weights = torch.randn(count, generator=generator, dtype=torch.float32, device=part.device)
    kind = ModuloCodec if isinstance(algorithm.exchange.codec, ModuloCodec) else SignCodec
    codec = kind(
        FlatParameters(nn.Module(), [weights]),
        link_fit.LADDER[0],
        Matching(2),
        groups=[0],
        has_bounded_updates=algorithm.rescaler.traits.is_like_adam,
        model_bytes=algorithm.parameters.nbytes,
    )
    codec.start([weights])
    seconds = min(_time_exchange(codec, exchange, weights) for exchange in range(EXCHANGES))
    return CodingTime(seconds * part.numel / count, link_fit.actual_compression(link_fit.LADDER[0], codec))


def _time_exchange(codec: Codec, exchange: int, weights: torch.Tensor) -> float:
    message = torch.zeros(codec.numel, dtype=codec.dtype, device=weights.device)
    start = time_when_idle(weights.device)
    for updates_before in range(codec.observed_updates, 0, -1):
        codec.observe(exchange, updates_before, [weights])
    codec.encode(exchange, [weights], message)
    codec.correct(exchange, [weights], message, [(message, 0.5)])
    return time_when_idle(weights.device) - start
