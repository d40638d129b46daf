"""Let DistributedDataParallel (DDP) average the gradients of a backward pass, whatever forward passes have led to it.

DDP arms its buckets in its forward pass. It fails if the script then uses a parameter outside that pass, or none at all
on some rank. Here they are armed when the loss is known, and only if its graph suits them.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node, get_gradient_edge
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from horovod_dpsgd.pytorch import ddp, private

SPARSE_FLAGS = ("_saved_sparse", "_saved_sparse_grad")  # of the nodes of embeddings, and of `gather`


def nodes_of(loss: Tensor) -> set[Node]:
    """Return the nodes of its graph, or none if it may give sparse gradients, or hides a part of itself."""
    nodes: set[Node] = set()
    pending = [loss.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending.extend([following for following, _ in node.next_functions])
    kinds = set(filter(_may_not_suit, set(map(type, nodes))))
    if any(_is_unsuited(node) for node in nodes if type(node) in kinds):
        return set()
    return nodes


def _may_not_suit(kind: type) -> bool:
    return issubclass(kind, BackwardCFunction) or any(hasattr(kind, name) for name in SPARSE_FLAGS)


def _is_unsuited(node: Any) -> bool:
    """A function that keeps something to call, as checkpointing and reversible layers do, may run a nested pass."""
    if not isinstance(node, BackwardCFunction):
        return any(getattr(node, name, False) for name in SPARSE_FLAGS)
    return "Checkpoint" in type(node).__name__ or any(map(callable, tree_leaves(vars(node))))


class Buckets:
    """The DDP of a module. It is made for the first pass that it can take, since it holds a copy of the gradients.

    Args:
        module: Has the parameters.
        group: The ranks to average over.
        options: Further arguments of DDP.

    Attributes:
        parameters: Those in the buckets.
        communication_hook: The arguments of DDP's `register_comm_hook`, if any.
    """

    def __init__(self, module: nn.Module, group: distributed.ProcessGroup, options: dict[str, Any]) -> None:
        self._module = module
        self._group = group
        self._options = options
        self._ddp: DistributedDataParallel | None = None
        self._accumulators: list[Node] = []  # a parameter gets another one when it is cast
        self._unused = nn.Parameter()  # see `_make_ddp`
        self.parameters: Sequence[Tensor] = []
        self.communication_hook: tuple[Any, Any] | None = None

    def can_take(self, nodes: set[Node]) -> bool:
        """Return whether a pass through these nodes gives a gradient to each parameter of the buckets."""
        if self._ddp is not None:
            return nodes.issuperset(self._accumulators) and all(p.requires_grad for p in self.parameters)
        trainable = self._trainable()
        are_plain = all(type(p) is nn.Parameter for p in trainable) and len({p.device for p in trainable}) == 1
        is_sparse = any(vars(each).get("sparse") is True for each in self._module.modules())  # also if it is compiled
        return are_plain and not is_sparse and nodes.issuperset(_accumulators(trainable))

    @contextmanager
    def armed(self, loss: Tensor) -> Iterator[None]:
        """The block runs the backward pass of `loss`, which averages the gradients. All ranks must enter it."""
        if self._ddp is None:
            self._ddp = self._make_ddp()
            self._touch_unused()
        private(self._ddp.reducer, "prepare_for_backward", ddp.REGROUP)([loss])
        yield
        self._touch_unused()  # only after a whole pass: DDP would take it for a part of one that has failed

    def _touch_unused(self) -> None:
        """Give it a gradient between passes. Else the host would wait for the GPU, to learn if another rank has one."""
        self._unused.backward(self._unused.detach())

    def _trainable(self) -> list[nn.Parameter]:
        ignored = ddp.ignored(self._module)
        return [p for p in self._module.parameters() if p.requires_grad and id(p) not in ignored]

    def _make_ddp(self) -> DistributedDataParallel:
        self.parameters = self._trainable()
        self._accumulators = _accumulators(self.parameters)
        # Without `find_unused_parameters` DDP reorders its buckets after one step, so a resumed run would round
        # differently. With it DDP warns, unless it finds one
        self._unused = nn.Parameter(torch.zeros(1, dtype=self.parameters[0].dtype, device=self.parameters[0].device))
        held = nn.ParameterList([self._unused, *self.parameters])
        made = DistributedDataParallel(
            held, process_group=self._group, find_unused_parameters=True, init_sync=False, **self._options
        )
        if self.communication_hook:
            made.register_comm_hook(*self.communication_hook)
        return made


def _accumulators(parameters: Sequence[Tensor]) -> list[Node]:
    with torch.enable_grad():
        return [get_gradient_edge(p).node for p in parameters]
