"""Learners in one process that exchange through a codec of `compression=N`, and quadratics that they train."""

import copy
import itertools

import torch
from torch import nn

from horovod_dpsgd import topology
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.parameters import FlatParameters

SHAPES = (90, 100), (7,), (4, 8, 5, 5), (3000,)


class Job:
    """Learners that start from the same random weights, and only exchange."""

    def __init__(
        self,
        size=4,
        ratio=32,
        name="matching",
        groups=(0,) * 4,
        dtype=torch.float32,
        shapes=SHAPES,
        extrapolates=True,
        kind=ModuloCodec,
    ):
        torch.manual_seed(0)
        model = nn.ParameterList(torch.randn(shape).to(dtype) for shape in shapes)
        self.graph, self.exchanges = topology.create(name, size), 0
        models = [copy.deepcopy(model) for _ in range(size)]
        self.codecs = [
            kind(FlatParameters(model), ratio, self.graph, groups, has_bounded_updates=extrapolates) for model in models
        ]
        self.weights = [[p.requires_grad_(False) for p in model] for model in models]

    def start(self):
        for codec, own in zip(self.codecs, self.weights, strict=True):
            codec.start(own)

    def useful_part(self):
        """Exchanges once. Returns what that removes of two learners' squared distance, over the share that it sends."""
        before = self.distance()
        self.exchange(1)
        return (1 - (self.distance() / before) ** 2) / self.codecs[0].fraction

    def disturb(self, *sizes):
        """Adds noise of these sizes to the parameters; the last size also stands for those that follow."""
        for weights in self.weights:
            for index, p in enumerate(weights):
                p.add_(torch.randn(p.shape), alpha=sizes[min(index, len(sizes) - 1)])

    def exchange(self, times):
        for step in range(self.exchanges, self.exchanges + times):
            learners = list(zip(self.codecs, self.weights, strict=True))
            sent = [codec.encode(step, own, torch.zeros(codec.numel, dtype=codec.dtype)) for codec, own in learners]
            for rank, (codec, own) in enumerate(learners):
                others = [(sent[k], share) for k, share in self.graph.row(step, rank).items() if k != rank]
                if others:
                    codec.correct(step, own, sent[rank], others)
                for later in range(codec.observed_updates):
                    codec.observe(step + 1 + later, later + 1, own)
        self.exchanges += times

    def train(self, steps, momentum):
        """Takes steps of noise with this momentum. Returns the mean squared distance of the second half."""
        velocities, distances = [[torch.zeros(p.shape) for p in own] for own in self.weights], []
        for _ in range(steps):
            self.exchange(1)
            for own, velocity in zip(self.weights, velocities, strict=True):
                for p, v in zip(own, velocity, strict=True):
                    p.add_(v.mul_(momentum).add_(torch.randn(p.shape), alpha=1e-3))
            distances.append(self.distance() ** 2)
        return sum(distances[steps // 2 :]) / (steps - steps // 2)

    def table(self, index=None):
        """Returns all weights, or those of one parameter, with a row for each learner."""
        chosen = slice(None) if index is None else slice(index, index + 1)
        return torch.stack([torch.cat([p.flatten() for p in own[chosen]]) for own in self.weights]).double()

    def distance(self, index=None):
        return float(self.table(index).var(0).mean().sqrt())


class Quadratics:
    """Noisy quadratics, each in a chunk and a parameter group of its own, so that one job trains them all.

    Curvatures are fractions of the optimizer's limit. "unlike" weights have updates of very different sizes, and a
    "constant" is a large weight that only decays.
    """

    SIZE = 256
    CASES = tuple(
        itertools.product(
            [("sgd", 0.9), ("sgd", 0.99), ("nesterov", 0.9), ("nesterov", 0.99), ("adam", 0.9), ("adam", 0.99)],
            [0.002, 0.025, 0.12, 0.9],
            ["spread", "equal", "unlike", "constant"],
        )
    )

    def __init__(self):
        optimizers, fractions, kinds = zip(*self.CASES, strict=True)
        names, momenta = zip(*optimizers, strict=True)
        self.is_adam, self.is_nesterov = (torch.tensor([[n == name] for n in names]) for name in ("adam", "nesterov"))
        self.momentum = torch.tensor(momenta)[:, None]
        limit = 2 * (1 + self.momentum) / (1 + 2 * self.momentum * self.is_nesterov - self.momentum * self.is_adam)
        spread, ones = torch.logspace(-3, 0, self.SIZE), torch.ones(self.SIZE)
        spectra = torch.stack([ones if kind == "equal" else spread for kind in kinds])
        # Near the limit of plain momentum, averaging every few steps is unstable even without extrapolation
        limit = torch.where(self.is_adam | self.is_nesterov, limit, limit / 2)
        self.curvature = limit * torch.tensor(fractions)[:, None] * spectra
        self.rate = 1e-3 * torch.stack([spread.flip(0) if kind == "unlike" else ones for kind in kinds])
        self.has_constant = torch.tensor([kind == "constant" for kind in kinds])

    def variances(self, size, steps, ratio, extrapolates, name="matching", surge=(), kind=ModuloCodec):
        """Returns the learners' variance for each step and case. The steps of `surge` have 100 times the noise."""
        count = len(self.CASES)
        job = Job(
            size, ratio, name, groups=range(count), shapes=[self.SIZE] * count, extrapolates=extrapolates, kind=kind
        )
        is_modulo = isinstance(job.codecs[0], ModuloCodec)
        assert not is_modulo or job.codecs[0].chunks.length == self.SIZE
        assert bool(job.codecs[0].observed_updates) == extrapolates
        x, first, second = torch.zeros(3, size, count, self.SIZE)
        x[:, self.has_constant, 0] = -1e3
        job.weights, variances = [list(own) for own in x], []
        if not is_modulo:
            job.start()
        for step in range(1, steps + 1):
            gradient = self.curvature * x / self.rate + torch.randn_like(x) * (100 if step in surge else 1)
            gradient[:, self.has_constant, 0] = 0
            job.exchange(1)
            first.mul_(self.momentum).add_(gradient)
            second.lerp_(gradient.square(), max(1 / step, 0.001))
            adam = first * (1 - self.momentum) / (1 - self.momentum**step) / (second.sqrt() + 1e-8)
            sgd = torch.where(self.is_nesterov, gradient + self.momentum * first, first)
            x -= self.rate * torch.where(self.is_adam, adam, sgd)
            x[:, self.has_constant, 0] *= 1 - 1e-4
            variances.append((x - x.mean(0)).square().mean((0, 2)))
        return torch.stack(variances)


class AdamQuadratics(Quadratics):
    SIZE = 1024
    CASES = tuple(case for case in Quadratics.CASES if case[0][0] == "adam")
