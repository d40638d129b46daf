"""Messages over one TCP connection: a header in JSON, then the bytes of a tensor. Nothing is pickled.

Plain sockets are used because a wait for gloo cannot be interrupted: each learner that falls silent would leave a
thread and a connection behind. Here, too, every byte is a sign of life, so a message may take longer than the limit
for silence.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor

PROTOCOL = b"DPSGD/1\n"
PREFIX = struct.Struct("!8sIQ")  # the protocol, and the bytes of the header and of the payload
LONGEST_HEADER = 2**26  # bytes
LOOK_EVERY = 0.5  # seconds after which a read returns with what has come

_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


class Message(NamedTuple):
    """header: anything that JSON can hold. payload: bytes [n] in main memory."""

    header: Any
    payload: Tensor = torch.empty(0, dtype=torch.uint8, device="cpu")


def new_bytes(size: int) -> Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu")


class Link:
    """A connection on which one thread may send while another receives. Both raise OSError once it is broken.

    silence: seconds without a byte, after which `receive` gives up.
    """

    def __init__(self, connection: socket.socket, silence: float) -> None:
        self._socket, self._silence = not_inherited(connection), silence
        # The kernel's timeout, and not Python's, with which a large message would need the GIL for every piece
        connection.settimeout(None)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, int(LOOK_EVERY * 1e6)))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)

    def send(self, message: Message) -> None:
        header, payload = json.dumps(message.header).encode(), message.payload.numpy().data
        start = PREFIX.pack(PROTOCOL, len(header), len(payload)) + header
        self._socket.sendall(start, socket.MSG_MORE if payload else 0)
        if payload:
            self._socket.sendall(payload)

    def receive(self, allocate: Callable[[int], Tensor] | None = None) -> Message:
        """Return the next message. allocate: returns memory for a payload of so many bytes; None refuses payloads."""
        prefix = bytearray(PREFIX.size)
        self._fill(memoryview(prefix))
        protocol, header_size, size = PREFIX.unpack(prefix)
        if protocol != PROTOCOL or header_size > LONGEST_HEADER or (size and allocate is None):
            raise ConnectionError("the other side is no learner of this version")
        header = bytearray(header_size)
        self._fill(memoryview(header))
        if not size or allocate is None:
            return Message(json.loads(header))
        payload = allocate(size)
        self._fill(payload.numpy().data)
        return Message(json.loads(header), payload)

    def _fill(self, memory: memoryview) -> None:
        silent = 0.0  # counted, and not read from a clock, which also runs while this process is stopped
        while memory:
            try:
                received = self._socket.recv_into(memory, 0, socket.MSG_WAITALL)
            except BlockingIOError:
                silent += LOOK_EVERY
                if silent >= self._silence:
                    raise TimeoutError(f"silent for {silent:g} s") from None
                continue
            if not received:
                raise ConnectionError("the connection was closed")
            memory, silent = memory[received:], 0.0

    def interrupt(self) -> None:
        """Break the connection, and wake the threads that use it."""
        with suppress(OSError):  # it is broken already
            self._socket.shutdown(socket.SHUT_RDWR)


def not_inherited(connection: socket.socket) -> socket.socket:
    """Close this socket in forked processes. A data loader's workers would keep it open after the learner's death."""
    _sockets.add(connection)
    return connection


def _close_inherited() -> None:
    for connection in _sockets:
        connection.close()


os.register_at_fork(after_in_child=_close_inherited)
