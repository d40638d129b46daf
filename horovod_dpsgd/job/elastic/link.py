"""Send and receive messages between two learners: a header in JSON, then the bytes of a tensor. Nothing is pickled."""

import asyncio
import json
import socket
import struct
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.connection import Connection
from horovod_dpsgd.job.elastic.handshake import PROTOCOL
from horovod_dpsgd.job.elastic.malformed import Malformed, decoding

PREFIX = struct.Struct("!8sIQ")  # the protocol, and the bytes of the header and of the payload
MAX_HEADER = 2**26  # bytes


class Message(NamedTuple):
    """What one learner sends to another.

    Attributes:
        header: Anything that JSON can hold.
        payload: Bytes [n] in host memory.
        is_bulk: Whether it is a long transfer over a slow link, which must leave room for others.
    """

    header: Any
    payload: Tensor = torch.empty(0, dtype=torch.uint8, device="cpu")
    is_bulk: bool = False


def new_bytes(size: int) -> Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu")


class Link(Connection):
    """A connection that carries messages, once the handshake is over.

    Attributes:
        message_end: The value of `received` at which the latest payload is complete.
        used: Set when the first payload travels in either direction, and at the latest when its owner closes it.
    """

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        self.message_end = 0
        self.used = asyncio.Event()

    async def send(self, message: Message) -> None:
        header = json.dumps(message.header, separators=(",", ":")).encode()
        size = len(message.payload)
        await self.write(PREFIX.pack(PROTOCOL, len(header), size) + header)
        if size:
            self.used.set()
            await (self.write_gently if message.is_bulk else self.write)(message.payload.numpy().data)

    async def receive(self, allocate: Callable[[int], Tensor] = new_bytes) -> Message:
        """Return the next message.

        Args:
            allocate: Returns memory for a payload of this many bytes.
        """
        protocol, header_size, size = PREFIX.unpack(await self.read(PREFIX.size))
        if protocol != PROTOCOL or header_size > MAX_HEADER:
            raise Malformed("a message is malformed")
        text = await self.read(header_size)
        with decoding("a message"):
            header = json.loads(text)
            if not size:
                return Message(header)
            payload = allocate(size)
        self.used.set()
        self.message_end = self.received + size
        await self.read_into(payload.numpy().data)
        return Message(header, payload)
