"""Average gradients over a group of ranks after the backward pass, although some may be missing or sparse."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from horovod_dpsgd.gossip.buckets import in_buckets
from horovod_dpsgd.job.groups import Done, Group
from horovod_dpsgd.parameters import scratch_elements


def gradient_kinds(parameters: list[Tensor], has_own: bool) -> list[tuple[bool, bool]]:
    """Return for each parameter whether this rank gives a gradient, and whether that is sparse."""
    own = (p.grad if has_own else None for p in parameters)
    return [(g is not None, g is not None and g.is_sparse) for g in own]


@torch.no_grad()
def average_gradients(
    parameters: list[Tensor],
    has_own: bool,
    kinds: Sequence[Sequence[float]],
    divisor: int,
    group: Group,
    wait: Callable[[Done], None],
    bucket_elements: Callable[[int, torch.dtype], int] = scratch_elements,
) -> None:
    """Set each gradient to its sum over a group, divided by `divisor`. Collective.

    A gradient that no rank has becomes None, and one that is sparse on all that have it stays sparse.

    Args:
        parameters: The parameters, in the same order on all ranks.
        has_own: Whether this rank adds its gradients. Otherwise it adds zeros.
        kinds: The sums of `gradient_kinds` over the group.
        divisor: The number of ranks that count in the mean.
        group: The ranks to sum over.
        wait: Waits for an all-reduce.
        bucket_elements: Returns the size of a bucket, given the bytes of all gradients and the type of the sum.
    """
    dense: list[Tensor] = []
    owners: list[tuple[Tensor, bool]] = []  # of each dense gradient: its parameter, and whether to make it sparse again
    own = [p.grad if has_own else None for p in parameters]
    for p, gradient, (ranks_with_gradient, ranks_with_sparse) in zip(parameters, own, kinds, strict=True):
        p.grad = None
        if ranks_with_gradient:
            dense.append(torch.zeros_like(p) if gradient is None else gradient.to_dense())
            owners.append((p, ranks_with_sparse == ranks_with_gradient))

    sum_dtype = torch.float64 if any(p.dtype == torch.float64 for p in parameters) else torch.float32
    limit = bucket_elements(sum(p.nbytes for p in parameters), sum_dtype)
    with group.in_sequence(wait) as finish:
        for total in in_buckets(dense, limit, sum_dtype, group.device):
            finish(group.all_reduce(total))
            total.div_(divisor)

    for (p, is_sparse), mean in zip(owners, dense, strict=True):
        p.grad = mean.to_sparse(1) if is_sparse else mean
