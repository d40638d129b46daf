"""SSGD through Horovod equals SGD on the global batch in one process, also when learners use different parameters.

SSGD* equals its formula. DPSGD with the topology `complete`, on one shared batch, equals SSGD.
"""

from functools import partial

import torch
from torch import nn

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms import Algorithm, Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.gradients.with_ddp import ByDDP
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.algorithms.ssgd_star import SSGDStar
from horovod_dpsgd.job.seeds import generator
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

STEPS = 12
problems.parser().parse_args()
learners = problems.start()


def train(algorithm: Algorithm, shared_batch: bool = False) -> torch.Tensor:
    network = algorithm.network(algorithm.model)
    for step in range(STEPS):
        algorithm.begin_step()
        algorithm.optimizer.zero_grad()
        problems.loss(network, problems.batch(step, 0 if shared_batch else learners.rank)).backward()
        algorithm.end_step()
    weights = problems.flat(algorithm.model)
    algorithm.close()
    return weights


def reference_ssgd(optimizer: str, clip_norm: float | None) -> torch.Tensor:
    """Eq. 1 in one process: the mean of the learners' gradients, then clipping. BatchNorm sees one learner's batch."""
    net = problems.model()
    opt = problems.OPTIMIZERS[optimizer](net.parameters())
    for step in range(STEPS):
        opt.zero_grad()
        for rank in range(learners.size):
            (problems.loss(net, problems.batch(step, rank)) / learners.size).backward()
        if clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(net.parameters(), clip_norm)
        opt.step()
    return problems.flat(net)


def reference_ssgd_star(optimizer: str, std: float, seed: int) -> torch.Tensor:
    """w_a - alpha mean_j grad L_j(w_a + d_j) in one process, which draws the noise d_j of every learner."""
    net, noisy = problems.model(), problems.model()
    for model in (net, noisy):
        model.square.data = model.square.data.contiguous()  # as SSGD does for Horovod: noise follows memory order
    opt = problems.OPTIMIZERS[optimizer](net.parameters())
    flat, flat_noisy = FlatParameters(net), FlatParameters(noisy)
    for step in range(STEPS):
        gradients = []
        for rank in range(learners.size):
            delta = torch.randn(flat.numel, dtype=flat.dtype, generator=generator("noise", seed, rank, step))
            with flat_noisy.holding(flat.gather() + std * delta.to(problems.DEVICE)):
                value = problems.loss(noisy, problems.batch(step, rank))
                gradients.append(flat.gather(list(torch.autograd.grad(value, flat_noisy.parameters))))
        mean = torch.stack(gradients).mean(0)
        for p, gradient in zip(flat.parameters, flat.views(mean), strict=True):
            p.grad = gradient
        opt.step()
    return problems.flat(net)


class DroppingLayers(nn.Module):
    """Uses only its first `depth` layers."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(6, 3) for _ in range(3))
        self.depth = 3

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return sum(layer(inputs) for layer in self.layers[: self.depth])


def check_dropped_layers(accumulate: int, way: type[ByDDP] | None) -> None:
    """An unused parameter has a gradient of zero. In some steps one learner uses all layers, and the others do not."""
    torch.manual_seed(7)
    net, reference = DroppingLayers().double(), DroppingLayers().double()
    reference.load_state_dict(net.state_dict())
    algorithm = SSGD(problems.OPTIMIZERS["sgd"](net.parameters()), net, learners, Settings(accumulate=accumulate), way)
    network = algorithm.network(net)
    opt = problems.OPTIMIZERS["sgd"](reference.parameters())

    def loss(model: DroppingLayers, step: int, part: int, rank: int) -> torch.Tensor:
        model.depth = 1 + (step + rank * (part + 1)) % 3
        return problems.loss(network if model is net else model, problems.batch(2 * step + part, rank))

    for step in range(STEPS):
        algorithm.begin_step()
        algorithm.optimizer.zero_grad()
        opt.zero_grad()
        for part in range(accumulate):
            loss(net, step, part, learners.rank).backward()
            for rank in range(learners.size):
                (loss(reference, step, part, rank) / learners.size).backward()
        algorithm.end_step()
        opt.step()
    torch.testing.assert_close(problems.flat(net), problems.flat(reference), rtol=0, atol=1e-6)
    algorithm.close()


for accumulate in (1, 2):
    for way in (None, ByDDP):
        check_dropped_layers(accumulate, way)
CLIP_NORM = {"momentum": 0.2}  # by optimizer; the others do not clip
references = problems.divided(
    learners,
    {f"ssgd {name}": partial(reference_ssgd, name, CLIP_NORM.get(name)) for name in problems.OPTIMIZERS}
    | {f"ssgd-star {name}": partial(reference_ssgd_star, name, 0.1, 5) for name in problems.OPTIMIZERS},
)
for name, make in problems.OPTIMIZERS.items():
    net = problems.model()
    result = train(SSGD(make(net.parameters()), net, learners, Settings(clip_norm=CLIP_NORM.get(name))))
    torch.testing.assert_close(result, references[f"ssgd {name}"], rtol=0, atol=1e-6)

    net = problems.model()
    result = train(SSGDStar(make(net.parameters()), net, learners, Settings(noise_std=0.1, seed=5)))
    torch.testing.assert_close(result, references[f"ssgd-star {name}"], rtol=0, atol=1e-6)

    net = problems.model()
    synchronous = train(SSGD(make(net.parameters()), net, learners, Settings()), shared_batch=True)
    net = problems.model()
    complete = Settings(topology.create("complete", learners.size))
    decentralized = train(DPSGD(make(net.parameters()), net, learners, complete), shared_batch=True)
    torch.testing.assert_close(decentralized, synchronous, rtol=0, atol=1e-6)
if learners.rank == 0:
    print("equal")
