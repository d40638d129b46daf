"""Small messages between the learners of an elastic job, with the interface of a fixed group's mailbox."""

from collections import deque
from typing import Any

import numpy as np
import torch

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import field
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.groups import Mailbox

KEPT = 1024  # unread messages


class PeerMailbox(Mailbox):
    """Carries dictionaries with these `fields`. One of type `bytes` travels in order with the weights, as a payload.

    Args:
        network: None on a follower, which sends and receives nothing.
    """

    is_reliable = False

    def __init__(self, network: Network | None, tag: str, fields: dict[str, Any]) -> None:
        self._network = network
        self._tag = tag
        self._fields = fields
        self._payload = next((name for name, kind in fields.items() if kind is bytes), None)
        self._arrived = deque[tuple[int, Any]](maxlen=KEPT)
        if network:
            network.handlers[tag] = self._take

    def send(self, thing: Any, rank: int) -> None:
        if self._network and (peer := self._network.training().get(rank)):
            header = thing | {"tag": [self._tag]}
            if self._payload:
                payload = np.frombuffer(bytearray(header.pop(self._payload)), np.uint8)
                peer.post(Message(header, torch.from_numpy(payload)))
            else:
                peer.post_urgent(header)

    def receive(self) -> tuple[int, Any] | None:
        return self._arrived.popleft() if self._arrived else None

    def _take(self, peer: Peer, message: Message) -> None:
        header = message.header | ({self._payload: message.payload.numpy().tobytes()} if self._payload else {})
        thing = {name: field(header, name, kind) for name, kind in self._fields.items()}
        self._arrived.append((peer.status.place or 0, thing))
