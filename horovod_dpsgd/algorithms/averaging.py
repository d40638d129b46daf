"""Average a model over all learners, to evaluate or save the mean, and measure how far the learners are from it.

A compressed mean keeps these exact: zeros, masks of `-inf`, tensors that are equal on all learners, BatchNorm
statistics, float64 models, and small models and tensors. With `compression="auto"`, a large model is sent uncompressed
if all links are faster than the encoder, which handles about 200 MB/s.
"""

import functools
import logging
import math
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.gossip.buckets import in_buckets, views_by_bucket
from horovod_dpsgd.gossip.codecs.movement import MASKED
from horovod_dpsgd.job import coded_mean
from horovod_dpsgd.job.coded_mean import Coding
from horovod_dpsgd.job.groups import nccl
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum, running_statistics, scratch_elements
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.tensors import difference, is_wrapper

log = logging.getLogger(__name__)

LOG_SECONDS = 10.0  # between two reports of a slow mean
AT_ONCE = 2**24  # weights, converted to float64
SKETCH_SIZE = 2**14  # numbers, which give the consensus distance to within about 1 %


@contextmanager
def averaged(
    weights: Sequence[Tensor],
    modules: Sequence[nn.Module],
    learners: Learners,
    is_coded: Coding = False,
    keeps_mean: bool = False,
) -> Iterator[None]:
    """Replace weights and BatchNorm statistics by their means over learners, for the time of a block. Collective.

    Afterwards the weights and all buffers of the modules have their old values, in the same memory.

    Args:
        weights: The tensors to average.
        modules: The modules whose BatchNorm statistics to average.
        learners: The ranks to average over.
        is_coded: As in `average_`.
        keeps_mean: Whether the weights stay at their mean after the block.
    """
    # Tensor subclasses, such as quantized weights, are left alone.
    weights = [t for t in weights if not is_wrapper(t)]
    buffers = [b for module in modules for b in module.buffers() if not is_wrapper(b)]
    ignored = {key for module in modules for key in ddp.ignored(module)}
    to_average = [t for t in weights if id(t) not in ignored]
    statistics = [b for module in modules for b in running_statistics(module) if id(b) not in ignored]

    if keeps_mean:
        average_(to_average, learners, is_coded=is_coded)
    with restored([*weights, *buffers]), _same_memory(modules):
        if not keeps_mean:
            average_(to_average, learners, is_coded=is_coded)
        average_(statistics, learners, torch.float64)  # 32 bits would lose a small variance next to a large mean
        yield


@contextmanager
def restored(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Restore the values of these tensors, in place, after the block."""
    before = [(t, t.detach().clone()) for t in tensors]
    try:
        yield
    finally:
        with torch.no_grad():
            for t, saved in before:
                if t.shape != saved.shape:  # observers of quantization resize their buffers in a forward pass
                    t.resize_(saved.shape)
                t.copy_(saved)


@contextmanager
def _same_memory(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Give the modules the memory of their tensors back after the block.

    A forward pass may replace buffers by other tensors, and `half()` or `cpu()`, called to save the model, replace all.
    """
    weights = [(p, p.data) for module in modules for p in module.parameters()]
    before = [(module, dict(module._buffers)) for root in modules for module in root.modules()]
    try:
        yield
    finally:
        for p, data in weights:
            p.data = data
        for module, buffers in before:
            module._buffers.update(buffers)


@torch.no_grad()
def average_(
    tensors: Sequence[Tensor], learners: Learners, dtype: torch.dtype = torch.float32, is_coded: Coding = False
) -> None:
    """Overwrite every tensor with its mean over learners. Collective.

    Args:
        tensors: The tensors to average, in the same order on all learners.
        learners: The ranks to average over.
        dtype: The lowest precision in which to sum.
        is_coded: Whether the mean may be rounded a little, so that it takes far fewer bytes (see `job.coded_mean`).
    """
    if learners.size == 1 or not tensors:
        return
    sum_dtype = functools.reduce(torch.promote_types, (t.dtype for t in tensors), dtype)
    numel = sum(t.numel() for t in tensors)
    is_elastic = learners.fixed_group is not learners
    if is_coded == "auto" and not is_elastic and numel >= coded_mean.MIN_PROBED_WEIGHTS:
        is_coded = learners.nodes > 1
    if is_coded and not is_elastic and coded_mean.is_worthwhile(numel, sum_dtype):
        _mean_in_segments(tensors, tensors, learners, torch.float32, is_coded=True)
        return

    gpus = nccl.borrow(learners, f"a mean of {numel} numbers in {len(tensors)} tensors")
    if gpus:
        limit = scratch_elements(sum(t.nbytes for t in tensors) // 2, sum_dtype)  # a saved copy is held, too
        for total in in_buckets(tensors, limit, sum_dtype, gpus.device):
            learners.wait_until(gpus.all_reduce(total), "a mean")
            total.div_(learners.size)
    elif numel > coded_mean.MIN_SEGMENT and not is_elastic:
        _mean_in_segments(tensors, tensors, learners, sum_dtype, is_coded=False)
    else:
        # A single call, so that in an elastic job all weights are the mean of the same learners.
        mean = learners.flat_mean(tensors, sum_dtype, is_coded=is_coded if is_elastic else False)
        _scatter(mean, tensors)


@torch.no_grad()
def mean_into(means: Sequence[Tensor] | None, tensors: Sequence[Tensor], learners: Learners, is_coded: bool) -> None:
    """Like `average_` in a fixed group, but the tensors are only read, and only host memory is used. Collective.

    Args:
        means: Copies of the tensors, which get the result. None on a rank that only contributes.
    """
    if tensors:
        dtype = functools.reduce(torch.promote_types, (t.dtype for t in tensors), torch.float32)
        is_coded = is_coded and coded_mean.is_worthwhile(sum(t.numel() for t in tensors), dtype)
        _mean_in_segments(means, tensors, learners, dtype, is_coded)


def _mean_in_segments(
    means: Sequence[Tensor] | None, tensors: Sequence[Tensor], learners: Learners, dtype: torch.dtype, is_coded: bool
) -> None:
    """Take a mean segment by segment, so that only one is in host memory at a time."""
    length = coded_mean.segment_length(sum(t.numel() for t in tensors) // 2)
    segments = views_by_bucket(tensors, length)
    targets = views_by_bucket(means, length) if means else None
    is_logging = learners.whereabouts.of_job.rank == 0  # each shard of a model has its own `learners`
    logged_at = time.monotonic()
    for done, segment in enumerate(segments):
        if is_logging and time.monotonic() > logged_at + LOG_SECONDS:
            logged_at = time.monotonic()
            log.warning("a mean of the weights is %d %% done", 100 * done // len(segments))
        mean = learners.flat_mean(segment, dtype, is_coded)
        if targets:
            _scatter(mean, targets[done])


def _scatter(flat: Tensor, tensors: Sequence[Tensor]) -> None:
    """Copy consecutive parts of `flat` into the tensors."""
    for t, part in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
        t.copy_(part.view(t.shape))


def consensus_distance(algorithm: Algorithm, is_sharded: bool = False) -> float:
    """Return the root mean square over learners of |w_j - w_a|. Collective."""
    learners = algorithm.learners
    own_pieces = math.ceil(algorithm.parameters.numel / AT_ONCE)
    pieces = max(learners.gather_local(own_pieces))  # shards differ in size
    squares = 0.0
    for piece in algorithm.parameters.gather().tensor_split(pieces or 1):
        piece = piece.cpu().double()  # the GPU may have no room
        squares += float(difference(piece, learners.mean(piece)).square().sum())
    if is_sharded:
        squares = sum(learners.gather_local(squares))
    return learners.mean_of(squares) ** 0.5


def estimate_consensus_distance(algorithm: Algorithm) -> float:
    """Like `consensus_distance` in a fixed group, but a large model sends only a sketch between hosts. Collective."""
    learners = algorithm.learners
    parameters = algorithm.parameters
    if learners.nodes == 1 or parameters.numel <= 4 * SKETCH_SIZE:
        return consensus_distance(algorithm)
    sketch = count_sketch(parameters.parameters)
    if len(set(learners.gather(checksum([sketch])))) == 1:  # as under SSGD. Their mean might be rounded
        return 0.0 if sketch.isfinite().all() else math.nan
    squares = float(difference(sketch, learners.mean(sketch)).square().sum())
    return learners.mean_of(squares) ** 0.5


def count_sketch(tensors: Sequence[Tensor]) -> Tensor:
    """Return a vector [SKETCH_SIZE] in host memory. Two of them are about as far apart as their tensors.

    Each weight is added to a random entry with a random sign, the same in every call. A plain sample would miss
    differences that lie in a few weights, such as the rows of an embedding that the last batches have used.
    """
    generator = torch.Generator().manual_seed(0)
    sums = torch.zeros(2 * SKETCH_SIZE, dtype=torch.float64, device="cpu")
    for tensor in tensors:
        for piece in tensor.detach().reshape(-1).split(AT_ONCE):
            values = piece.cpu().double()
            entries = torch.randint(len(sums), values.shape, generator=generator, device="cpu")
            sums.index_add_(0, entries, values.masked_fill(values <= MASKED, 0))
    added, subtracted = sums.chunk(2)
    return added - subtracted
