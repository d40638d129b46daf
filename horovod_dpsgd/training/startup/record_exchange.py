"""Pass the record of an elastic job's data to a learner that starts, before it builds its model.

The record of ImageNet has megabytes, so it is neither in the heartbeats nor in the state that learners fetch whenever
they catch up. A learner asks with the checksum of its own record, and gets the other's only if that differs.
"""

from typing import NamedTuple

import torch

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import field
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage
from horovod_dpsgd.training.config import job_recipe
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.storage.data_record import READING_ERRORS, DataRecord

REQUEST = "record request"  # the tags of the messages
REPLY = "record reply"


class Reply(NamedTuple):
    """What another learner has answered.

    Attributes:
        is_resumed: Whether it continues a run from its own disk.
        content: Its record, or b"" if that is the same as the asker's.
    """

    is_resumed: bool
    content: bytes


class RecordExchange:
    """A learner's part in agreeing on one record. It answers others for as long as its process lives.

    The job's record is that of a learner that trains. Before the job begins, it is that of the oldest learner that
    resumes, or else of the oldest learner. Every learner of a training program must call `offer`, or others wait.
    """

    def __init__(self, network: Network, recipe: Recipe) -> None:
        self._network = network
        self._recipe_text = recipe.text()
        self._is_resumed = recipe.stored_run is not None
        self._checksum = ""
        self._content = b""
        self._replies: dict[Peer, Reply] = {}

    def offer(self, record: DataRecord | None) -> None:
        """Answer with this record from now on, also those that have asked already."""
        if record:
            self._offer(record.checksum(), record.to_bytes())
        else:
            self._offer("", b"")

    def _ask(self, peer: Peer) -> None:
        peer.post(Message({"tag": [REQUEST], "checksum": self._checksum}))

    def _offer(self, checksum: str, content: bytes) -> None:
        with self._network.changed:
            self._checksum = checksum
            self._content = content
            self._network.handlers[REQUEST] = self._answer
            for peer in self._network.peers.values():
                if (REQUEST,) in peer.inbox:
                    self._reply(peer, peer.inbox.pop((REQUEST,)).header.get("checksum"))

    def fetch_if_other(self) -> DataRecord | None:
        """Return the job's record, or None if it is the one on offer."""
        if not self._checksum:
            return None
        network = self._network
        asked: set[Peer] = set()  # a learner that reconnects is a new `Peer`, and is asked again

        def have_replied() -> bool:
            for peer in self._sources() - asked:
                self._ask(peer)
                asked.add(peer)
            return self._sources() <= self._replies.keys()

        with network.changed:
            network.handlers[REPLY] = self._take_reply
            network.wait_for(have_replied, lambda: "another learner is still preparing its data")
            source = self._choose_source()
        if not source or not self._replies[source].content:
            return None
        try:
            return DataRecord.from_bytes(self._replies[source].content)
        except READING_ERRORS as error:
            raise DataError(f"{source} has sent a damaged record of its data ({error})") from error

    def _sources(self) -> set[Peer]:
        """Return the learners whose record may be the job's. One with another recipe is refused when it joins."""

        def is_source(peer: Peer) -> bool:
            return peer.status.stage < Stage.FINISHED and self._has_same_recipe(peer.status.config)

        training = sorted(self._network.training().values(), key=lambda peer: peer.status.born)
        if training:
            return set(filter(is_source, training[:1]))
        return set(filter(is_source, self._network.peers.values()))

    def _has_same_recipe(self, offered: str | None) -> bool:
        return offered is not None and job_recipe.are_of_one_job(offered, self._recipe_text)

    def _choose_source(self) -> Peer | None:
        """Return the learner that has the job's record, or None if this one has."""

        def precedence(peer: Peer) -> tuple[bool, bool, int]:
            return peer.trains, self._replies[peer].is_resumed, -peer.status.born

        source = max(self._sources(), key=precedence, default=None)
        if source and precedence(source) > (False, self._is_resumed, -self._network.status.born):
            return source
        return None

    # On the network's thread

    def _answer(self, peer: Peer, request: Message) -> None:
        self._reply(peer, field(request.header, "checksum", str))

    def _reply(self, peer: Peer, its_checksum: object) -> None:
        header = {"tag": [REPLY], "is_resumed": self._is_resumed}
        if its_checksum == self._checksum or not self._content:
            peer.post(Message(header))
        else:
            peer.post(Message(header, torch.frombuffer(bytearray(self._content), dtype=torch.uint8)))

    def _take_reply(self, peer: Peer, reply: Message) -> None:
        self._replies[peer] = Reply(field(reply.header, "is_resumed", bool), reply.payload.numpy().tobytes())
