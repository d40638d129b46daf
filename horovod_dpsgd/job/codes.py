"""Send weights in about five bits each to a learner that has similar ones: for means, and for new learners.

    q = round(x / h)      the sender's weights on a grid h, which is a fraction of the two learners' distance
    q mod 2^b             the codes. The receiver takes the q with these low bits that is nearest to its own weight

Each block of weights carries a checksum of q. It repairs one weight that was out of range, and a block with more is
requested again with more bits. So a wrong estimate of the distance costs time, but never gives a wrong q.

Unlike `gossip.codecs.modulo`, whose errors later steps correct, this does not rotate the weights. Zeros therefore
stay zero, and hosts with different processors decode the same bits.
"""

import hashlib
import math
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor

DTYPES = (torch.float32, torch.bfloat16, torch.float16)  # that can be coded
CHUNK = 2**18  # the most weights that share a grid. They must be of one tensor, since tensors differ in scale
BLOCK = 256  # weights that share a checksum of 8 bytes
SKETCH = 64  # numbers, which give the distance of two chunks to within about 10 %
BITS = 5  # of a code at the usual distance
SPAN = 9  # the range of the codes, in root mean square distances
BYTES_PER_WEIGHT = BITS / 8 + 8 / BLOCK
MORE_BITS = 6
MAX_BITS = 16
UNCODED = 32
# The limits of the grid, relative to the weights' root mean square. Learners that are far apart send more bits
FINEST = 2**-23
COARSEST = 2**-5
HUGE = 1e9  # and beyond: attention masks, and q that would overflow


class Request(NamedTuple):
    """How to code a chunk.

    Attributes:
        grid: h, or 0 for exact values.
        blocks: The indices of the blocks, or None for all.
    """

    grid: float
    bits: int
    blocks: list[int] | None = None

    def nbytes(self, chunk: Tensor) -> int:
        count = len(chunk) if self.blocks is None else BLOCK * len(self.blocks)
        return 4 * count if self.bits == UNCODED else math.ceil(count / BLOCK) * (BLOCK * self.bits // 8 + 8)


def sketch(chunk: Tensor) -> Tensor:
    """Return a random projection [SKETCH] in host memory, whose norm estimates the chunk's root mean square."""
    values = chunk if _are_moderate(chunk) else chunk.where(chunk.abs() < HUGE, 0)
    values = values * _signs(chunk.device)[: len(chunk)]
    values = _padded(values, max(SKETCH, 2 ** (len(chunk) - 1).bit_length()))
    while len(values) > SKETCH:  # unlike `sum`, this rounds alike on all processors
        values = torch.add(*values.chunk(2))
    return values.cpu() / math.sqrt(len(chunk))


def plan(chunk: Tensor, magnitude: float, usual: float, distance: float) -> Request:
    """Return the first request for a receiver at this `distance`. The grid suits the `usual` distance."""
    if len(chunk) < BLOCK or not usual:
        return Request(0.0, UNCODED if distance else 0)
    grid = max(min(SPAN * usual / 2**BITS, COARSEST * magnitude), FINEST * magnitude, 1e-30)
    bits = math.ceil(round(math.log2(max(4, SPAN * distance / grid)), 3))
    return Request(grid, bits if bits <= MAX_BITS else UNCODED)


def rounded(chunk: Tensor, grid: float) -> Tensor:
    """Return the float32 values that all receivers decode."""
    rows = _blocks(chunk)
    integers, fits = _integers(rows, grid)
    values = _values(integers, grid)
    return (values if fits is None else values.where(fits, rows)).flatten()[: len(chunk)]


def encode(chunk: Tensor, request: Request) -> Tensor:
    """Return the bytes that answer a request, in host memory."""
    grid, bits, blocks = request
    if blocks is not None:
        chunk = _blocks(chunk)[blocks].flatten()
    if bits == UNCODED:
        return rounded(chunk, grid).view(torch.uint8).cpu()
    integers, fits = _integers(_blocks(chunk), grid)
    checksums = _checksums(integers)
    if fits is not None:  # a wrong checksum makes the receiver ask again, until it gets the block uncoded
        checksums += ~fits.all(1)
    return torch.cat([checksums.view(torch.uint8), *_pack(integers, bits)]).cpu()


def decode(payload: Tensor, own: Tensor, request: Request) -> tuple[Tensor, Request | None]:
    """Return the `own` chunk with the sender's values where these are known, and the request for the other blocks."""
    grid, bits, blocks = request
    all_rows = _blocks(own)
    failed = []
    rows = all_rows if blocks is None else all_rows[blocks]
    if bits == UNCODED:
        values = _blocks(payload.clone().view(torch.float32))
    else:
        checksums, codes = payload.tensor_split([8 * len(rows)])
        lowest = _integers(rows, grid)[0] - 2**bits // 2
        integers = _unpack(codes, bits, rows.shape).sub_(lowest).bitwise_and_(2**bits - 1).add_(lowest)
        failed = _repair(integers, checksums.clone().view(torch.int64), bits)
        values = _values(integers, grid)
        values[failed] = rows[failed]
    if blocks is not None:
        values = all_rows.index_copy(0, torch.tensor(blocks, device="cpu"), values)
        failed = [blocks[row] for row in failed]
    more_bits = bits + MORE_BITS if grid and bits + MORE_BITS <= MAX_BITS else UNCODED
    return values.flatten()[: len(own)], Request(grid, more_bits, failed) if failed else None


def _repair(integers: Tensor, checksums: Tensor, bits: int) -> list[int]:
    """Correct the blocks in which a single code has wrapped around once. Returns the blocks that are still wrong."""
    errors = checksums - _checksums(integers)
    (wrong,) = errors.nonzero(as_tuple=True)
    errors = errors[wrong, None]
    of_one_wrap = _keys(integers.device) * 2**bits
    wraps = (errors == of_one_wrap).int() - (errors == -of_one_wrap).int()
    integers[wrong] += wraps * 2**bits
    return wrong[~wraps.any(1)].tolist()


def _integers(rows: Tensor, grid: float) -> tuple[Tensor, Tensor | None]:
    """Return q, and which weights have one; None if all do."""
    if not grid:
        return rows.view(torch.int32), None
    steps = (rows / _grids(grid, rows.device)).round_()
    if _are_moderate(steps):
        return steps.int(), None
    fits = steps.abs() < HUGE
    return steps.where(fits, 0).int(), fits


def _values(integers: Tensor, grid: float) -> Tensor:
    return integers.float().mul_(_grids(grid, integers.device)) if grid else integers.view(torch.float32)


def _grids(grid: float, device: torch.device) -> Tensor:
    """Vary the grid a little within a block, so that equal weights are not all rounded in the same direction."""
    return torch.arange(3.5 * BLOCK, 4.5 * BLOCK, dtype=torch.float32, device=device) * (grid / (4 * BLOCK))


def _are_moderate(values: Tensor) -> bool:
    return all(abs(float(bound)) < HUGE for bound in torch.aminmax(values))


def _checksums(integers: Tensor) -> Tensor:
    return integers.long().mul_(_keys(integers.device)).sum(1)


def _blocks(chunk: Tensor) -> Tensor:
    return _padded(chunk.float(), BLOCK).reshape(-1, BLOCK)


def _padded(values: Tensor, multiple: int) -> Tensor:
    missing = -len(values) % multiple
    return torch.nn.functional.pad(values, (0, missing)) if missing else values


def _fields(bits: int) -> list[tuple[int, int]]:
    """Cut a code into fields that fill bytes evenly. Returns the lowest bit and the width of each."""
    widths = [8] * (bits // 8) + [width for width in (4, 2, 1) if bits & width]
    return [(sum(widths[:index]), width) for index, width in enumerate(widths)]


def _pack(integers: Tensor, bits: int) -> list[Tensor]:
    parts = []
    for shift, width in _fields(bits):
        first, *others = (integers >> shift).to(torch.uint8).bitwise_and_(2**width - 1).view(8 // width, -1)
        for position, other in enumerate(others, 1):
            first.add_(other, alpha=2 ** (position * width))
        parts.append(first)
    return parts


def _unpack(codes: Tensor, bits: int, shape: torch.Size) -> Tensor:
    integers = codes.new_zeros(shape, dtype=torch.int32)
    per_bit = shape.numel() // 8
    for shift, width in _fields(bits):
        part = codes[shift * per_bit : (shift + width) * per_bit]
        field = torch.cat([part >> position for position in range(0, 8, width)]).bitwise_and_(2**width - 1)
        integers.add_(field.view(shape), alpha=2**shift)
    return integers


def _random_bytes(count: int) -> Tensor:
    """From a hash, since random generators may give other numbers on a host with another version of their library."""
    return torch.frombuffer(bytearray(hashlib.shake_128(b"codes").digest(count)), dtype=torch.uint8)


@cache
def _signs(device: torch.device) -> Tensor:
    return ((_random_bytes(CHUNK) % 2).float() * 2 - 1).to(device)


@cache
def _keys(device: torch.device) -> Tensor:
    return _random_bytes(8 * BLOCK).view(torch.int64).to(device)
