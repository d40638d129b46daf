"""The weights of an asynchronous learner: they stay on their device, and averages wait there for the next step.

Partners are answered at any time, but the model must not change while it computes a gradient. So a message is made from
the model's weights plus the corrections so far, and its own correction joins these. A message that is made while the
script changes the weights does no harm: whatever two messages hold, their corrections are exactly opposite.
"""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import cast

import torch
from torch import Tensor

from horovod_dpsgd.gossip.async_pairs.pair_protocol import Sent, can_average
from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS, Blocks
from horovod_dpsgd.gossip.codecs.chunks import Chunks
from horovod_dpsgd.gossip.codecs.codec import Codec, CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.rounding import comes_first
from horovod_dpsgd.parameters import FlatParameters, scratch_elements


class Corrections:
    """What averages have added to the weights since the last step. For a codec it stands in for its `Chunks`.

    The corrections of shares are kept as such, so their memory follows the messages, not the model.
    """

    _chunks: Chunks
    # A GPU keeps the memory of `whole`. If it were freed, small tensors would split it, and the next would need more
    _spare: Tensor | None = None

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self.clear()

    def clear(self) -> None:
        self._shares: list[tuple[slice, Tensor]] = []
        self._whole: Tensor | None = None

    def are_empty(self) -> bool:
        return not self._shares and self._whole is None

    def defer(self, codec: ModuloCodec) -> None:
        """Let the codec leave its corrections here. All codecs must cut the weights into the same chunks."""
        if isinstance(codec.chunks, Chunks):
            self._chunks, codec.chunks = codec.chunks, cast(Chunks, self)
            self.length = self._chunks.length
            self.at_once = self._chunks.at_once

    def __len__(self) -> int:
        return len(self._chunks)

    def read(self, weights: list[Tensor], chunks: slice) -> Tensor:
        rows = self._chunks.read(weights, chunks)
        if self._whole is not None:
            rows += self._chunks.read(self._parameters.views(self._whole), chunks)
        for kept, values in self._shares:
            if (start := max(chunks.start, kept.start)) < (stop := min(chunks.stop, kept.stop)):
                rows[start - chunks.start : stop - chunks.start] += values[start - kept.start : stop - kept.start]
        return rows

    def add(self, _weights: list[Tensor], rows: Tensor, chunks: slice, *, alpha: float) -> None:
        self._shares.append((chunks, (rows * alpha).to(self._parameters.dtype)))
        if 2 * sum(rows.numel() for _, rows in self._shares) > self._parameters.numel:  # a straggler collects many
            self.whole()

    def whole(self) -> Tensor:
        """Return all corrections as one flat tensor, to which more may be added."""
        if self._whole is None:
            self._whole = self._parameters.zeros() if self._spare is None else self._spare.zero_()
            self._spare = None if self._whole.is_cpu else self._whole
        self._add_shares_to(self._parameters.views(self._whole))
        return self._whole

    def move_to(self, weights: list[Tensor]) -> None:
        """Add all corrections to the weights, and forget them."""
        self._add_shares_to(weights)
        if self._whole is not None:
            torch._foreach_add_(weights, self._parameters.views(self._whole))
        self.clear()

    def _add_shares_to(self, weights: list[Tensor]) -> None:
        while self._shares:
            chunks, rows = self._shares.pop()
            self._chunks.add(weights, rows, chunks)


class PendingWeights:
    """This rank's part of x_j. A background thread codes it, on a GPU in a stream of its own.

    PyTorch keeps freed memory for the stream that has allocated it, where training cannot use it. So a message that is
    larger than a block stays in host memory, and passes through the GPU in parts.

    is_open: whether it gives messages.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self._corrections = Corrections(parameters)
        self._lock = threading.Lock()
        self._stream = torch.cuda.Stream(parameters.device) if parameters.device.type == "cuda" else None
        # On a GPU a block is a thirtieth of the model, which holds a message of compression=64 also for bfloat16
        size = scratch_elements(parameters.nbytes // 6, parameters.dtype) if self._stream else BLOCK_ELEMENTS
        self._layout = Blocks(parameters, size)
        self._restarts = 0
        self.restart()

    def restart(self) -> None:
        """Forget the corrections so far, and those of the messages in flight."""
        with self._lock:
            self._corrections.clear()
            self._restarts += 1
            self.is_open = True
            self._follow_model()

    def close(self) -> None:
        with self._lock:
            self.is_open = False

    def _follow_model(self) -> None:
        self._weights = [p.detach() for p in self._parameters.parameters]  # valid even if the script moves the model
        if self._stream:
            if all(weights.device == self._stream.device for weights in self._weights):
                self._blocks = self._layout.now()
            self._stream.wait_stream(torch.cuda.current_stream(self._stream.device))

    @contextmanager
    def corrected(self) -> Iterator[None]:
        """Add the corrections to the model's weights. No message is made until the end of the block."""
        computing = self._stream and torch.cuda.current_stream(self._stream.device)
        if computing and not computing.query():  # before the lock, or answers would wait for the backward pass
            computing.synchronize()
        with self._lock:
            with torch.no_grad(), self._coding():
                self._corrections.move_to(self._parameters.parameters)
            if computing and self._stream:
                computing.wait_stream(self._stream)
            yield
            self._follow_model()

    @contextmanager
    def coding_paused(self) -> Iterator[None]:
        """Inside the block only this thread uses the codecs."""
        with self._lock, self._coding():
            yield

    @contextmanager
    def _coding(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self._stream:
                # A new thread's device is GPU 0. Unlike `device`, `stream` creates a context when it goes back there
                stack.enter_context(torch.cuda.device(self._stream.device))
                stack.enter_context(torch.cuda.stream(self._stream))
            yield

    @torch.no_grad()
    def encode(self, codec: Codec, number: int) -> Sent | None:
        """Return the message of exchange `number`, or None if it is closed."""
        is_small = not codec.is_whole and codec.nbytes <= self._layout.size * self._parameters.dtype.itemsize
        device = self._parameters.device if is_small else torch.device("cpu")
        with self._coding():
            restarts = self._restarts
            own = self._copy(codec) if codec.is_whole and self._stream else self._encode(codec, number, device)
            if own is None or restarts != self._restarts:
                return None
            on_host = own.cpu()

        @torch.no_grad()
        def correct(payload: Tensor, share: float) -> None:
            other = payload.view(codec.dtype)
            with self._coding():
                if not codec.is_whole:
                    other = other.to(device)
                    with self._lock:
                        if restarts == self._restarts:
                            codec.correct(number, self._weights, own, [(other, share)])
                elif can_average(own, other):
                    self._correct_whole(cast(CopyCodec, codec), own, other, share, restarts)

        return Sent(on_host.view(torch.uint8), correct)

    def _encode(self, codec: Codec, number: int, device: torch.device) -> Tensor | None:
        with self._lock:
            if not self.is_open:
                return None
            if isinstance(codec, ModuloCodec):
                self._corrections.defer(codec)
            own = codec.encode(number, self._weights, torch.zeros(codec.numel, dtype=codec.dtype, device=device))
            if codec.is_whole and not self._corrections.are_empty():
                own += self._corrections.whole()
        return own

    def _copy(self, codec: Codec) -> Tensor | None:
        """Return a GPU's whole message in host memory. A step waits for one block at most."""
        own = torch.empty(codec.numel, dtype=codec.dtype, device="cpu")
        for block in self._blocks:
            with self._lock:
                if not self.is_open:
                    return None
                part = torch.zeros(block.stop - block.start, dtype=codec.dtype, device=self._parameters.device)
                torch._foreach_copy_(block.split(part), block.weights)
                if not self._corrections.are_empty():
                    part += self._corrections.whole()[block.start : block.stop]
            own[block.start : block.stop] = part
        return own

    def _correct_whole(self, codec: CopyCodec, own: Tensor, other: Tensor, share: float, restarts: int) -> None:
        """Give the result of `CopyCodec.correct`. A step waits for one block at most, and takes the rest next time."""
        device = self._parameters.device
        size = self._layout.size
        is_first = comes_first(own, other)
        for start in range(0, len(own), size):
            mine, theirs = (message[start : start + size].to(device) for message in (own, other))
            change = codec.change(mine, theirs, share, is_first, start)
            with self._lock:
                if restarts == self._restarts:
                    self._corrections.whole()[start : start + size].add_(change)
