"""Synchronous learners in one process, with the library's own topologies, codec, rescaling and outer optimizer.

The weights W [n, numel] have a row for each learner, and U is the optimizer's update:

SSGD, SSGD*   W <- W + U(mean_j g_j)     all rows stay equal
DPSGD         W <- T W + U(g)            T [n, n]: the step's mixing matrix
              W <- T (W + U(g))          mix_after_update
"""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.decentralized import scaled_limit
from horovod_dpsgd.algorithms.outer import OuterUpdate
from horovod_dpsgd.algorithms.rescaling import Rescaler, partners
from horovod_dpsgd.gossip import codec_class
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch.precision import full_precision
from horovod_dpsgd.topology import Hierarchical, Topology, shares_of

CLIP_EPSILON = 1e-6  # torch.nn.utils.clip_grad_norm_'s

Split = Callable[[Tensor], Iterable[Tensor]]  # returns the parameters in a flat vector, as views
MakeOptimizer = Callable[[nn.Module], torch.optim.Optimizer]


class SimulatedLearners:
    """Updates `weights` in place, as real learners with these settings would. Without a topology, that is SSGD."""

    def __init__(self, weights: Tensor, split: Split, make_optimizer: MakeOptimizer, settings: Settings) -> None:
        self._weights = weights
        self._settings = settings
        topology = settings.topology
        self._stack = nn.ParameterList([weights])  # shares their memory
        self._optimizer = make_optimizer(self._stack)  # one is enough for all, unless each rescales its updates
        self._outer = OuterUpdate(settings.outer, FlatParameters(self._stack)) if settings.outer else None
        self._rescaled: RescaledOptimizers | None = None
        self._compressed: CompressedExchange | None = None
        if topology and settings.rescale_updates:
            self._rescaled = RescaledOptimizers(weights, split, make_optimizer, topology, settings)
        if topology and (ratio := settings.compression_ratio):
            self._compressed = CompressedExchange(weights, split, topology, ratio, "betas" in self._optimizer.defaults)

    @torch.no_grad()
    def step(self, step: int, gradients: Tensor, lr: float) -> None:
        """Take a step with the learners' gradients [n, numel], which it overwrites."""
        settings = self._settings
        if settings.topology is None:
            gradients[:] = gradients.mean(0)
        if settings.clip_norm:
            is_scaled = settings.scale_clipping and settings.topology is not None
            limit = settings.clip_norm * (scaled_limit(len(gradients)) if is_scaled else 1)
            gradients *= (limit / (gradients.norm(dim=1, keepdim=True) + CLIP_EPSILON)).clamp(max=1)
        if not settings.mix_after_update:
            self._mix(step)
        if self._rescaled:
            self._rescaled.update(step, gradients, lr)
        else:
            self._stack[0].grad = gradients
            self._optimizer.param_groups[0]["lr"] = lr
            self._optimizer.step()
            self._optimizer.zero_grad()
        if settings.mix_after_update:
            self._mix(step)

    def _mix(self, step: int) -> None:
        topology = self._settings.topology
        if self._compressed:
            self._compressed.mix(step)
        elif topology and topology.exchange(step) is not None:
            if shares_of(topology) > 1:
                mix_a_share(self._weights, topology, step)
            else:
                self._multiply(torch.from_numpy(topology.matrix(step)).to(self._weights))
            if self._outer:
                self._outer.step()

    @full_precision()  # TF32 would round the weights
    def _multiply(self, matrix: Tensor) -> None:
        state = self._optimizer.state[self._stack[0]].values() if self._settings.mix_moments else []
        for rows in (self._weights, *(moments for moments in state if moments.dim())):
            rows.copy_(matrix @ rows)
        if self._rescaled and self._settings.mix_moments:
            self._rescaled.mix_moments(matrix)


def mix_a_share(weights: Tensor, topology: Topology, step: int) -> None:
    """Mix weights [n, numel] in place, as `hierarchical` with compression does on nodes of equal size."""
    graph = topology.graph
    exchange = topology.exchange(step)
    assert isinstance(graph, Hierarchical) and exchange is not None
    ranks_by_node = torch.tensor(graph.node_of).argsort(stable=True).view(graph.nodes.size, -1)
    mixed = torch.empty_like(weights)
    for ranks in ranks_by_node:
        mixed[ranks] = weights[ranks].mean(0)
    matrix = torch.from_numpy(graph.matrix(exchange)).to(weights)
    for segment in mixed.tensor_split(ranks_by_node.shape[1], dim=1):
        share = segment.tensor_split(shares_of(topology), dim=1)[exchange % shares_of(topology)]
        share.copy_((matrix[:, :, None] * share).sum(1))  # not a matrix product, which TF32 would round
    weights.lerp_(mixed, topology.strength(step))


class RescaledOptimizers:
    """An optimizer and a `Rescaler` for each learner, and the sketches and profiles that partners send each other."""

    def __init__(
        self, weights: Tensor, split: Split, make_optimizer: MakeOptimizer, topology: Topology, settings: Settings
    ) -> None:
        self._split = split
        self._topology = topology
        self._models = [nn.ParameterList(split(row)) for row in weights]
        self._optimizers = list(map(make_optimizer, self._models))
        self._rescalers = [
            Rescaler(
                optimizer,
                model,
                lambda: len(weights) / settings.steps_per_average,
                adjusts_moments=not settings.mix_moments,
                exchanged_bytes=4 / (settings.compression_ratio or shares_of(topology)),
                slow_momentum=settings.slow_momentum,
                damps_gradients=settings.damp_gradients,
            )
            for optimizer, model in zip(self._optimizers, self._models, strict=True)
        ]

    def update(self, step: int, gradients: Tensor, lr: float) -> None:
        sent = [(rescaler.sketch, rescaler.profiles.outgoing) for rescaler in self._rescalers]  # before the step
        learners = zip(self._models, self._optimizers, self._rescalers, gradients, strict=True)
        for model, optimizer, rescaler, row in learners:
            for p, gradient in zip(model, self._split(row), strict=True):
                p.grad = gradient
            optimizer.param_groups[0]["lr"] = lr
            with rescaler.applied():
                optimizer.step()
        graph, turn = partners.meeting(self._topology, step)
        for rank, rescaler in enumerate(self._rescalers):
            partner = graph.partner(turn, rank)
            if rescaler.is_active and partner is not None:
                sketch, profiles = sent[partner]
                if partners.is_due(self._topology, step):
                    rescaler.compare(sent[rank][0], partners.rounded(sketch))
                if partners.are_profiles_due(self._topology, step):
                    rescaler.profiles.receive(profiles)

    def mix_moments(self, matrix: Tensor) -> None:
        """Multiply the learners' moments by a mixing matrix [n, n]."""
        for states in zip(*(optimizer.state.values() for optimizer in self._optimizers), strict=True):
            for key in states[0].keys() & {"momentum_buffer", "exp_avg", "exp_avg_sq"}:
                moments = [state[key] for state in states]
                torch._foreach_copy_(moments, torch.tensordot(matrix, torch.stack(moments), 1).unbind())


class CompressedExchange:
    """The exchanges of `compression=ratio`, with a codec for each learner."""

    def __init__(self, weights: Tensor, split: Split, topology: Topology, ratio: float, is_like_adam: bool) -> None:
        self._topology = topology
        self._weights = [list(split(row)) for row in weights]
        layout = FlatParameters(nn.ParameterList(self._weights[0]))
        groups = [0] * len(self._weights[0])
        kind = codec_class(topology)
        self._codecs = [kind(layout, ratio, topology, groups, has_bounded_updates=is_like_adam) for _ in weights]
        for codec, own in zip(self._codecs, self._weights, strict=True):
            codec.start(own)

    def mix(self, step: int) -> None:
        topology = self._topology
        learners = list(zip(self._codecs, self._weights, strict=True))
        number = topology.exchange(step)
        if number is not None:
            messages = [c.encode(number, own, own[0].new_zeros(c.numel, dtype=c.dtype)) for c, own in learners]
            matrix = topology.matrix(step).tolist()
            for rank, (codec, own) in enumerate(learners):
                others = [(messages[k], matrix[rank][k]) for k in topology.partners(step, rank)]
                if others:
                    codec.correct(number, own, messages[rank], others)
        for codec, own in learners:
            for updates_before in range(1, codec.observed_updates + 1):
                later = topology.exchange(step + updates_before)
                if later is not None:
                    codec.observe(later, updates_before, own)
