"""Send a tensor to some learners, and get theirs. Learners need not agree on who is connected.

Each swap has an index, which only grows among those of its kind: for weights it is the step. A learner waits until the
partner's tensor has arrived, or the partner is lost, or reports that it is past this index. A link keeps the order of
its messages, so no tensor can follow that report. Hence the learner at the lowest index never waits forever, and a
straggler is never dropped. A tensor is used only if one was sent in return, which keeps the mean of a pair.
"""

import logging
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import Malformed, field
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage

log = logging.getLogger(__name__)

# The kinds of swaps. The index of weights is [step]; for that of means see `mean`
WEIGHTS = "weights"
MEAN = "mean"


class Round:
    """Starts to send each of `messages` to the learner at that place, if it trains."""

    def __init__(self, network: Network, kind: str, index: list[int], messages: Mapping[int, Message]) -> None:
        self._network = network
        self._kind = kind
        self._index = index
        self._tag = (kind, *index)
        with network.changed:
            takes_part = network.status.stage == Stage.TRAINING and index > network.status.sent[kind]
            there = network.training() if takes_part else {}
            self.partners = {place: there[place] for place in messages if place in there}
            self._pending = {
                peer: peer.post(messages[place]._replace(header=messages[place].header | {"tag": self._tag}))
                for place, peer in self.partners.items()
            }
            advance(network, kind, index)

    def messages(self) -> dict[int, Message]:
        """Wait until all is sent, and return the partners' messages by place, without those that do not arrive."""
        with self._network.changed:
            self._network.wait_for(lambda: not self._late(), self._describe, late=self._late)
            received = {place: peer.inbox.pop(self._tag, None) for place, peer in self.partners.items()}
        return {place: message for place, message in received.items() if message}

    def _late(self) -> list[Peer]:
        self._pending = {peer: number for peer, number in self._pending.items() if not self._is_done(peer)}
        return list(self._pending)

    def _is_done(self, peer: Peer) -> bool:
        sends_no_more = not peer.trains or peer.status.sent.get(self._kind, []) >= self._index
        return peer.has_sent(self._pending[peer]) and (self._tag in peer.inbox or sends_no_more)

    def _describe(self) -> str:
        own = self._network.status
        late = [f"{peer}, which is at step {peer.status.step}" for peer in self._late()]
        named = late if len(late) < 4 else [*late[:2], f"{len(late) - 2} more"]
        return f"learner {own.place}, step {own.step}: no {self._kind} yet from {' and '.join(named)}"


class Swap(Round):
    """Starts to send `tensor` [n], in host memory, to those of `places` that train. It must not change until `wait`.

    Args:
        shares: By place, how much this learner would take of that one's tensor. `wait` lowers each to the partner's
            own.
    """

    def __init__(
        self,
        network: Network,
        kind: str,
        index: list[int],
        tensor: Tensor,
        places: Iterable[int],
        shares: Mapping[int, float] | None = None,
    ) -> None:
        self.shares = {k: float(share) for k, share in (shares or {}).items()}  # a topology may give NumPy's numbers
        payload = tensor.view(torch.uint8)
        super().__init__(network, kind, index, {k: Message({"share": self.shares.get(k)}, payload) for k in places})
        self._tensor = tensor

    def wait(self) -> dict[int, Tensor]:
        """Return the partners' tensors by place, without those that do not arrive or have another size."""
        received = {}
        for place, message in self.messages().items():
            try:
                if self.shares:
                    self.shares[place] = min(self.shares[place], _share_in(message))
            except Malformed as error:
                self.partners[place].link.interrupt(str(error))
                continue
            if len(message.payload) == self._tensor.nbytes:
                received[place] = message.payload.view(self._tensor.dtype)
            else:
                log.warning("%s of another size from learner %d: all must train the same parameters", self._kind, place)
        return received


def _share_in(message: Message) -> float:
    share = field(message.header, "share", float)
    if not 0 <= share <= 1:
        raise Malformed("a message has no valid 'share'")
    return float(share)


def advance(network: Network, kind: str, index: list[int]) -> None:
    """Record that this learner sends nothing more up to `index`, and drop received messages of earlier indices."""
    with network.changed:
        network.note(sent=network.status.sent | {kind: max(index, network.status.sent.get(kind, []))})
        for peer in network.peers.values():
            for tag in [tag for tag in peer.inbox if tag[0] == kind]:
                network.release(peer, tag)
                if list(tag[1:]) < index:
                    del peer.inbox[tag]
