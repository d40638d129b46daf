"""One run, with all learners in one process. DPSGD uses the library's own topology, rescaling and codec."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from benchmarks.nlp.language_task import LanguageTask
from benchmarks.stacked.learners import RescaledLearners
from benchmarks.step_quality.llama import Llama
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Matching

COMPRESSION = 64
BETA_1, WEIGHT_DECAY, CLIP_NORM, WARMUP = 0.9, 0.1, 1.0, 0.2


@dataclass(frozen=True)
class Run:
    """The settings of a run.

    method: "ddp", "dpsgd", "compressed", "diloco" or "at-mean". The last is "compressed" with all gradients taken at
        the learners' mean weights. No real job can do that: it shows what the drift between learners costs.
    width: the size of the model's hidden states.
    batch: the sequences of all learners together.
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


def train(run: Run, task: LanguageTask) -> float:
    """Return the held-out loss of the learners' mean weights."""
    llama, n = Llama(task.classes, run.width), run.learners
    weights, topology = llama.initial(run.seed).repeat(n, 1), Matching(n, run.seed)

    def adamw(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), betas=(BETA_1, run.beta_2), weight_decay=WEIGHT_DECAY, fused=True)

    is_compressed = run.method in ("compressed", "at-mean")
    is_dpsgd = is_compressed or run.method == "dpsgd"
    options = {"exchanged_bytes": 4 / COMPRESSION} if is_compressed else {}
    learners = RescaledLearners(weights, llama.split, adamw, topology, is_enabled=is_dpsgd, **options)
    codecs = CompressedPairs(learners.models, topology) if is_compressed else None
    outer = OuterOptimizer(weights, run) if run.method == "diloco" else None
    order = torch.randperm(task.samples, generator=torch.Generator().manual_seed(run.seed))
    for step, (tokens,) in enumerate(task.train_batches(order.split(run.batch)[: run.steps])):
        at = weights.mean(0).repeat(n, 1) if run.method == "at-mean" else weights
        gradients = llama.gradients(at, tokens.unflatten(0, (n, -1)))
        gradients *= (CLIP_NORM / gradients.norm(dim=1, keepdim=True)).clamp(max=1)
        if codecs:
            codecs.mix(step)
        elif is_dpsgd:
            weights.lerp_(weights[[topology.partner(step, rank) for rank in range(n)]], 0.5)
        done = (step + 1) / (run.steps + 1)
        learners.update(step, gradients, run.lr * min(done / WARMUP, (1 - done) / (1 - WARMUP)))
        if outer and (run.steps - step - 1) % outer.period == 0:  # so that the last round is a whole one
            outer.step()
    mean, batches = weights.mean(0, keepdim=True), [tokens for (tokens,) in task.shard_batches("heldout", 0, 1)]
    return sum(len(tokens) * float(llama.loss(mean, tokens[None])) for tokens in batches) / sum(map(len, batches))


class CompressedPairs:
    """The exchanges of `compression=64`."""

    def __init__(self, models: list[nn.ParameterList], topology: Matching) -> None:
        self._topology, self._weights = topology, [[p.detach() for p in model] for model in models]
        groups = [0] * len(models[0])
        self._codecs = [
            ModuloCodec(FlatParameters(model), COMPRESSION, topology, groups, has_bounded_updates=True)
            for model in models
        ]

    def mix(self, step: int) -> None:
        pairs = list(zip(self._codecs, self._weights, strict=True))
        messages = [codec.encode(step, own, torch.zeros(codec.numel, dtype=codec.dtype)) for codec, own in pairs]
        for rank, (codec, own) in enumerate(pairs):
            codec.correct(step, own, messages[rank], [(messages[k], 0.5) for k in self._topology.partners(step, rank)])
            for updates_before in range(1, codec.observed_updates + 1):
                codec.observe(step + updates_before, updates_before, own)


class OuterOptimizer:
    """DiLoCo (Douillard et al. 2023, arXiv 2311.08105): Nesterov's momentum on the learners' mean change in a round.

    period: the steps of a round in which a ring all-reduce sends as many bytes as `compression=64`. DiLoCo is charged
        one byte for each weight, as if it were quantized without any loss.
    """

    def __init__(self, weights: Tensor, run: Run) -> None:
        assert run.outer_lr and run.outer_momentum
        self._weights, self._start = weights, weights[0].clone()
        self._sgd = torch.optim.SGD([self._start], run.outer_lr, run.outer_momentum, nesterov=True)
        self.period = round(2 * (run.learners - 1) / run.learners * COMPRESSION / 4)

    def step(self) -> None:
        self._start.grad = self._start - self._weights.mean(0)
        self._sgd.step()
        self._weights.copy_(self._start)
