"""One run of a method, with simulated learners."""

import itertools
from dataclasses import dataclass

import torch
from torch import nn

from benchmarks.measurements.stacked.learners import SimulatedLearners
from benchmarks.measurements.step_quality.llama import Llama
from benchmarks.nlp.language_task import LanguageTask
from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.rescaling.damping import Damping
from horovod_dpsgd.algorithms.traffic import auto_topology
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.pytorch.optimizers import parameters_of

COMPRESSION = 64
BETA_1 = 0.9
WEIGHT_DECAY = 0.1
CLIP_NORM = 1.0
WARMUP = 0.2
DAMPED_LEARNERS = 8


@dataclass(frozen=True)
class RunSettings:
    """The settings of a run.

    Attributes:
        method: "ddp", "dpsgd", "compressed", "slow-momentum", "diloco" or "at-mean". The last is "compressed" with all
            gradients taken at the mean weights. No real job can do that: it shows what the drift between learners
            costs. "two-hosts" is the optimizer's `topology="auto"` for a large model on two hosts. "ddp-damped" is a
            control: DDP whose gradients are damped as those of DAMPED_LEARNERS learners are.
        width: The size of the model's hidden states.
        batch: The sequences of all learners together.
        compression: The N of the methods that use `compression=N` between pairs.
        pairs: The topology of the methods that average in pairs.
    """

    method: str
    learners: int
    width: int
    batch: int
    steps: int
    seed: int
    lr: float
    beta_2: float
    outer_lr: float | None = None
    outer_momentum: float | None = None
    compression: float = COMPRESSION
    beta_1: float = BETA_1
    pairs: str = topology.Matching.name


def make_settings(run: RunSettings) -> Settings:
    """Return a method's settings. DiLoCo's period gives it the traffic of `compression=64`, assuming 8-bit weights."""
    if run.method in ("ddp", "ddp-damped"):
        return Settings(clip_norm=CLIP_NORM)
    if run.method == "diloco":
        assert run.outer_lr and run.outer_momentum
        period = round(2 * (run.learners - 1) / run.learners * COMPRESSION / 4)
        mixing = Mixing(local_steps=period, outer_lr=run.outer_lr, outer_momentum=run.outer_momentum)
        return Settings.of(topology.Complete(run.learners), mixing, clip_norm=CLIP_NORM)
    if run.method == "two-hosts":
        node_of = [2 * rank // run.learners for rank in range(run.learners)]
        graph = topology.Hierarchical(run.learners, run.seed, node_of)
        return Settings.of(graph, Mixing(auto_topology.QUARTER), clip_norm=CLIP_NORM, rescale_updates=True)
    return Settings.of(
        topology.create(run.pairs, run.learners, run.seed),
        Mixing(compression="none" if run.method == "dpsgd" else run.compression),
        clip_norm=CLIP_NORM,
        rescale_updates=True,
        slow_momentum=run.method == "slow-momentum",
    )


def train(run: RunSettings, task: LanguageTask) -> float:
    """Return the held-out loss of the learners' mean weights. Raises UserError if the text is too short."""
    if run.steps * run.batch > task.samples:
        raise UserError(f"the text has only {task.samples // run.batch} batches, but a run needs {run.steps}")
    llama = Llama(task.classes, run.width)
    n = run.learners
    settings = make_settings(run)
    weights = llama.initial(run.seed).repeat(n, 1)

    def adamw(model: nn.Module) -> torch.optim.Optimizer:
        betas = run.beta_1, run.beta_2
        optimizer = torch.optim.AdamW(model.parameters(), betas=betas, weight_decay=WEIGHT_DECAY, fused=True)
        if run.method == "ddp-damped":
            _damp_before_each_step(optimizer, llama)
        return optimizer

    learners = SimulatedLearners(weights, llama.split, adamw, settings)
    offset = -run.steps % settings.mixing.local_steps  # so that DiLoCo's last round is a whole one
    order = torch.randperm(task.samples, generator=torch.Generator().manual_seed(run.seed))
    for step, (tokens,) in enumerate(task.train_batches(order.split(run.batch)[: run.steps])):
        at = weights.mean(0).repeat(n, 1) if run.method == "at-mean" else weights
        gradients = llama.gradients(at, tokens.unflatten(0, (n, -1)))
        done = (step + 1) / (run.steps + 1)
        learners.step(step + offset, gradients, run.lr * min(done / WARMUP, (1 - done) / (1 - WARMUP)))
    mean = weights.mean(0, keepdim=True)
    batches = [tokens for (tokens,) in task.shard_batches("heldout", 0, 1)]
    return sum(len(tokens) * float(llama.loss(mean, tokens[None])) for tokens in batches) / sum(map(len, batches))


def _damp_before_each_step(optimizer: torch.optim.Optimizer, llama: Llama) -> None:
    """The optimizer has one parameter: the weights [1, numel] of a single learner."""
    (weights,) = parameters_of(optimizer)
    model = nn.ParameterList(llama.split(weights.detach()[0]))
    damping = Damping(torch.optim.SGD(model.parameters()), model)
    updates = itertools.count()

    def damp(*_: object) -> None:
        assert weights.grad is not None
        for p, gradient in zip(model, llama.split(weights.grad[0]), strict=True):
            p.grad = gradient
        damping.apply([True] * len(model), DAMPED_LEARNERS, next(updates))

    optimizer.register_step_pre_hook(damp)
