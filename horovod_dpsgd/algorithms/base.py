"""Define the interface between algorithms and the training loop, and the code that all algorithms share.

A step is the same for all:

    algorithm.begin_step()      # starts communication; the model holds the weights at which to take the gradient
    loss = ...; loss.backward()
    algorithm.end_step()        # the model holds w_j(t+1); the next step's communication may start here
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import torch
from torch import nn

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.job.coded_mean import Coding
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.parameters import FlatParameters, checksum
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.state import with_metadata
from horovod_dpsgd.pytorch.tensors import is_wrapper, is_writable, unwrapped
from horovod_dpsgd.topology import Hierarchical, Topology, lazy, shares_of

EXACT_MEAN_SHARES = 8  # up to here, an exact mean takes the link no longer than a few steps of `hierarchical` do


class Outer(NamedTuple):
    """The outer optimizer's learning rate and momentum (Nesterov's): see `algorithms.outer`."""

    lr: float
    momentum: float = 0.9


@dataclass(frozen=True)
class Settings:
    """The options of all algorithms. Each algorithm reads those that concern it.

    Attributes:
        topology: Which learners mix their weights at each step.
        compressed: True for bfloat16, or the number or "auto" that `Mixing.compression` is.
        noise_std: The standard deviation of SSGD*'s weight noise.
        seed: The seed of all random numbers.
        clip_norm: Scale gradients down to this 2-norm. None disables clipping.
        accumulate: The number of backward passes in a step, unless `Algorithm.micro_batch` announces each.
        mix_moments: Whether DPSGD mixes the optimizer's moments like the weights.
        mixing_delay: Send the weights this many steps before they are averaged.
        mix_after_update: Whether to update first and average afterwards.
        outer: The outer optimizer that runs after each exchange, if there is one.
        ahead: Whether nothing but the algorithm changes the weights between two steps, as in the training loop.
        power_sgd_rank: The rank of the matrices that PowerSGD sends in place of SSGD's gradients. 0 disables it.
        rescale_updates: Whether decentralized algorithms scale Adam-like updates up to SSGD's size (see `rescaling`).
        mixing: The options that were passed to `of`. The learners of an elastic job check that theirs are equal.
        slow_momentum: Whether to also spread each update over many steps (see `rescaling.slow_momentum`).
        damp_gradients: Whether `rescale_updates` damps the gradients' leading directions (see `rescaling.damping`).
        fp16_gradients: Whether SSGD all-reduces its gradients in float16.
        scale_clipping: Whether a limit of the norm refers to the mean gradient of all learners (see `clip_factor`).
    """

    topology: Topology | None = None
    compressed: bool | float | Literal["auto"] = False
    noise_std: float = 0.0
    seed: int = 0
    clip_norm: float | None = None
    accumulate: int = 1
    mix_moments: bool = False
    mixing_delay: int = 0
    mix_after_update: bool = False
    outer: Outer | None = None
    ahead: bool = True
    power_sgd_rank: int = 0
    rescale_updates: bool = False
    mixing: Mixing = field(default_factory=Mixing)
    slow_momentum: bool = False
    fp16_gradients: bool = False
    damp_gradients: bool = True
    scale_clipping: bool = False

    @property
    def rounds_gradients(self) -> bool:
        """Whether SSGD all-reduces its gradients in 16 bits."""
        return self.fp16_gradients or bool(self.compressed)

    @property
    def compression_ratio(self) -> float | None:
        """The N of `compression=N`, or None. "auto" lays its shares out as N = 64 does, and then varies them."""
        if isinstance(self.compressed, bool):
            return None
        if self.compressed == "auto":
            return 64
        return self.compressed

    @property
    def steps_per_average(self) -> int:
        """The steps between two averages, by which rescaling divides the number of learners.

        It is 1 with `compression=N`: each weight is averaged rarely, but the full factor gave a lower loss. Not with
        "auto", which may send exact weights.
        """
        has_fixed_ratio = self.compression_ratio and self.compressed != "auto"
        if has_fixed_ratio or self.topology is None:
            return 1
        return self.topology.local_steps

    @classmethod
    def of(cls, graph: Topology, mixing: Mixing, **others: Any) -> Settings:
        """Return the settings for these averaging options.

        Local steps and the strength become part of the topology, and so does the compression of `hierarchical`.
        """
        compressed: bool | float | Literal["auto"]
        if mixing.compression == "bfloat16":
            compressed = True
        elif mixing.compression == "none":
            compressed = False
        elif isinstance(graph, Hierarchical) and mixing.compression != "auto":
            graph = graph.compressed(mixing.compression)
            compressed = False  # the share that crosses is exact
        else:
            compressed = mixing.compression
        outer = None
        if mixing.outer_lr is not None:
            outer = Outer(mixing.outer_lr, mixing.outer_momentum)
        return cls(
            topology=lazy(graph, mixing.local_steps, mixing.mixing_strength),
            compressed=compressed,
            mixing_delay=mixing.mixing_delay,
            mix_after_update=mixing.mix_after_update or outer is not None,
            outer=outer,
            mixing=mixing,
            **others,
        )


class Algorithm(ABC):
    """A distributed optimization algorithm around a PyTorch optimizer and model. Constructing one is collective.

    Args:
        optimizer: Computes the update. Its `param_groups` hold the learning rate.
        model: This learner's model. It gets rank 0's weights and buffers.
        learners: The ranks that train together.
        settings: The algorithm's options.

    Attributes:
        name: The algorithm's name in recipes, results and saved states.
        parameters: The parameters that it trains.
        step: The number of steps that it has taken.
        asynchronous: Whether learners take steps at their own pace, so that some take more than others.
        topology: Which learners mix their weights at each step. None if the algorithm mixes no weights.
        topology_name: The topology's name in results and saved states.
        gradient_backend: What averages the gradients of SSGD in the training loop: "horovod", "ddp" or "fsdp".
            Otherwise None.
        exposed_seconds: The time of the last step's communication that computation did not hide.
        uncopied_keys: The entries of the model's state that `state_dict` does not copy, such as a frozen base.
    """

    name: str
    asynchronous = False
    topology: Topology | None = None
    topology_name: str | None = None
    gradient_backend: str | None = None
    exposed_seconds = 0.0
    uncopied_keys: Collection[str] = ()

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, settings: Settings
    ) -> None:
        self.optimizer = optimizer
        self.model = model
        self.learners = learners
        self.settings = settings
        self.parameters = self.find_parameters()
        self.step = 0
        self.broadcast_weights()

    def named_weights(self) -> dict[str, torch.Tensor]:
        """Return the model's parameters, and those that the optimizer holds beside them."""
        return self._synchronized(self.model.named_parameters()) | self.parameters.named()

    def _synchronized(self, named: Iterable[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
        """Return these tensors of the model, `unwrapped`, except those that each rank may keep for itself."""
        ignored = ddp.ignored(self.model) | rank_local.kept(self.model)
        kept = [(name, tensor) for name, tensor in named if id(tensor) not in ignored]
        return dict(unwrapped(kept))

    def broadcast_weights(self) -> None:
        """Broadcast rank 0's weights and buffers to all learners. Collective.

        Raises ModelError as `broadcast_parameters` does.
        """
        buffers = self._synchronized(self.model.named_buffers())
        broadcast_parameters(buffers | self.named_weights(), self.learners)

    def held_parameters(self) -> Iterator[torch.Tensor]:
        """Yield all parameters that the optimizer holds, frozen ones too."""
        return (p for group in self.optimizer.param_groups for p in group["params"])

    def find_parameters(self, before: Iterable[torch.Tensor] = ()) -> FlatParameters:
        """Return the optimizer's trainable parameters: the model's in its order, then any others. Collective.

        Args:
            before: Parameters to include even if they have been frozen since.

        Raises:
            ModelError: If the learners' parameters differ in their memory formats.
        """
        known = {id(p) for p in before}
        ignored = ddp.ignored(self.model)
        trained = {}
        for p in self.held_parameters():
            if (p.requires_grad or id(p) in known) and id(p) not in ignored:
                trained[id(p)] = p
        of_model = [trained.pop(id(p)) for p in self.model.parameters() if id(p) in trained]
        beside_model = list(trained.values())
        parameters = FlatParameters(self.model, of_model + beside_model)
        _check_same_memory_formats(parameters, self.learners.fixed_group)
        return parameters

    def network(self, module: nn.Module) -> nn.Module:
        """Return the module to call in training forward passes: `module`, or a wrapper such as DDP. Collective."""
        return module

    @abstractmethod
    def begin_step(self) -> None:
        """Start this step's communication. Afterwards the model holds the weights at which to take the gradient."""

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        """Return the context for the forward and backward passes of one micro-batch.

        With it, a step may have any number of passes, on each rank another. Without it, DDP averages the gradients in
        every backward pass, and Horovod expects `Settings.accumulate` of them.

        Args:
            is_last: Whether this is the last micro-batch of its step.
        """
        return nullcontext()

    @abstractmethod
    def end_step(self) -> None:
        """Finish the communication and update the weights from the gradients in `p.grad`."""

    @abstractmethod
    def averaged(self) -> AbstractContextManager[None]:
        """Inside the block the model is w_a: it holds the mean weights and BatchNorm statistics. Collective.

        Enter it between steps, or between begin_step and end_step. Changes made to the model inside are undone.
        """

    @abstractmethod
    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes that this learner sends in a step, or that others read from it.

        Args:
            step: The step, which decides who its partners are.
            between_nodes: Whether to count only what goes to other nodes.
        """

    @property
    def mixes_after_update(self) -> bool:
        """Whether a step updates the weights before it averages them."""
        return self.settings.mix_after_update

    @property
    def codes_means(self) -> Coding:
        """Whether means of the weights are sent compressed, as the exchanges are."""
        if self.topology is None:
            return False
        if self.settings.compressed == "auto":
            return "auto"
        return self.settings.compression_ratio is not None or shares_of(self.topology) > EXACT_MEAN_SHARES

    @property
    def staleness(self) -> Counter[int] | None:
        """This learner's histogram of averages between gradient and update. None if the algorithm is synchronous."""
        return None

    @property
    def skipped_averages(self) -> int | None:
        """The averages that this learner did not begin, because an earlier one with another node was still in progress.

        None if the algorithm is synchronous.
        """
        return None

    def settle(self) -> None:
        """Wait, between two steps, until no other learner will change this one's weights. Collective.

        Only asynchronous algorithms have anything to wait for.
        """
        return None

    def take_averages(self) -> None:
        """Like `settle`, but a learner of an elastic job only adds the averages that have arrived, without waiting."""
        self.settle()

    @property
    def clip_factor(self) -> float:
        """The factor on a limit of the gradient's norm, by which this learner clips about as much as SSGD would."""
        return 1.0

    def clip_gradients(self) -> None:
        """Scale the gradients in `p.grad` down to `settings.clip_norm`, if they are larger."""
        if self.settings.clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(self.parameters.parameters, self.settings.clip_norm)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy, in host memory, of all that this learner needs to resume exactly, except its data position.

        Call it between steps, after `settle`.
        """
        model = dict(self.model.state_dict())
        for key in model.keys() - self.uncopied_keys:
            model[key] = copy_state(model[key])
        optimizer = copy_state(self.optimizer.state_dict())
        return {"format": FORMAT, "algorithm": self.name, "step": self.step, "model": model, "optimizer": optimizer}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from `state`, saved by the same algorithm with as many learners. Collective.

        Raises ValueError for the state of another algorithm, and ModelError for that of another model.
        """
        state = upgrade.algorithm_state(state)
        if state.get("algorithm") != self.name:
            raise ValueError(f"cannot load this state into {self.name}: its algorithm is {state.get('algorithm')!r}")
        current = self.model.state_dict()
        _check_same_model(current, state["model"])
        self.model.load_state_dict(with_metadata(state["model"], current))
        self.optimizer.load_state_dict(copy_state(state["optimizer"]))  # the optimizer keeps the tensors it is given
        self.step = state["step"]

    def close(self) -> None:
        """End the communication; the model keeps its weights. Collective."""
        return None


def _check_same_memory_formats(parameters: FlatParameters, learners: Learners) -> None:
    """Raise ModelError if learners lay a parameter out differently, since messages are in memory order. Collective."""
    own = {}
    for (name, p), strides in zip(parameters.named().items(), parameters.strides, strict=True):
        if p.dim() > 1:
            own[name, p.shape] = strides
    gathered = learners.gather(own)
    for rank, other in enumerate(gathered):
        for (name, shape), strides in gathered[0].items():
            if other.get((name, shape), strides) != strides:
                raise ModelError(f"ranks 0 and {rank} must use the same memory format for {name}")


def _check_same_model(model: dict[str, Any], saved: dict[str, Any]) -> None:
    """Raise ModelError if a tensor of one state dict is missing from the other, or has another shape there."""
    model_shapes = _shapes(model)
    saved_shapes = _shapes(saved)
    for name in model_shapes | saved_shapes:
        here = model_shapes.get(name, "missing")
        there = saved_shapes.get(name, "missing")
        if here != there:
            raise ModelError(f"the checkpoint is of another model: {name} is {there} there and {here} here")


def _shapes(state: dict[str, Any]) -> dict[str, tuple[int, ...]]:
    return {name: tuple(value.shape) for name, value in state.items() if isinstance(value, torch.Tensor)}


def copy_state(state: Any) -> Any:
    """Return a copy of the state in host memory. (deepcopy would copy the whole buffer behind a view.)"""
    return map_state(_copy_to_host, state)


def _copy_to_host(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().to("cpu", copy=True)
    return value


def map_state(change: Callable[[Any], Any], state: Any) -> Any:
    """Return `state`, nested dictionaries and lists, with `change` applied to every other value."""
    if isinstance(state, dict):
        return {key: map_state(change, value) for key, value in state.items()}
    if isinstance(state, list):
        return [map_state(change, value) for value in state]
    return change(state)


def broadcast_parameters(tensors: dict[str, torch.Tensor], learners: Learners) -> None:
    """Broadcast rank 0's values of these named tensors to all learners. Collective.

    A tensor that is equal on all learners is not sent: a pretrained model would take minutes over a slow link.

    Raises:
        ModelError: On all learners, if names, shapes or dtypes differ between them, or a tensor cannot be written to.
    """
    for name, tensor in tensors.items():
        if not is_writable(tensor):
            raise ModelError(f"{name} is sparse, or expanded from fewer numbers: register a dense copy of it")
    learners = learners.fixed_group  # the others of an elastic job get their weights when they join

    layout = " ".join(f"{name}{tuple(t.shape)}{t.dtype}{t.requires_grad}" for name, t in tensors.items())
    own_layout = hashlib.sha256(layout.encode()).hexdigest()
    own_checksums = {name: checksum([t]) for name, t in tensors.items() if not is_wrapper(t)}
    layouts, checksums = zip(*learners.gather((own_layout, own_checksums)), strict=True)
    for rank, other in enumerate(layouts):
        if other != layouts[0]:
            raise ModelError(f"the model of rank {rank} differs from rank 0's in parameter names or shapes")

    for name, tensor in tensors.items():
        is_equal = name in own_checksums and all(other[name] == own_checksums[name] for other in checksums)
        if not is_equal:
            learners.broadcast_(tensor)
