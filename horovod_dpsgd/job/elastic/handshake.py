"""Open a connection: both sides prove that they know the job's secret, start TLS, and exchange greetings.

    client                                     listener
    protocol, nonce                    ->
                                       <-      protocol, nonce
    signed terms                       ->
                                       <-      signed terms, with its certificate
                        TLS 1.3 from here on, if the terms say so
    signed greeting                    ->
                                       <-      signed greeting

A signature is an HMAC of the message, the sender's role and all that came before, so it cannot be replayed or
reflected. The client signs first, so an unauthenticated one gets nothing to guess the secret from. Whoever listens on
the job's port does, which is why the secret must be long.

A man in the middle can forward the terms, but cannot take part in TLS. The client accepts only the certificate that
was signed. The listener accepts only a signed greeting, which the client sends to nobody but that certificate's owner.

A connection within a host is not encrypted. To count as such, both ends must have the same kernel boot ID, and must see
the same IP address and the same two ports. A connection through a tunnel fails this test.

A connection without the secret occupies up to 70 kB, for at most 10 s. A learner keeps at most 128 of them, and drops
the oldest.
"""

import hmac
import json
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from horovod_dpsgd.job.elastic import tls
from horovod_dpsgd.job.elastic.connection import Connection, connect
from horovod_dpsgd.job.elastic.malformed import Malformed, decoding, field
from horovod_dpsgd.job.elastic.options import Address
from horovod_dpsgd.job.elastic.timeouts import HANDSHAKE_TIMEOUT

PROTOCOL = b"DPSGD/14"
TOKEN = 32  # bytes of a nonce, and of an HMAC-SHA256
# Bytes of a signed message
MAX_FROM_CLIENT = 2**16
MAX_FROM_LISTENER = 2**22


class Refused(ConnectionError):
    """The other side runs this library, but does not belong to this job."""


class Handshake:
    """One side of the handshake. With an empty secret it admits whoever speaks the protocol, and does not encrypt."""

    def __init__(self, connection: Connection, secret: str, is_client: bool) -> None:
        self._connection = connection
        self._secret = os.fsencode(secret)
        self._is_client = is_client
        self._own, self._other = (b"client", b"listener") if is_client else (b"listener", b"client")
        self._transcript = b""

    async def authenticate(self, encrypt: bool | None = None) -> None:
        """Prove that both sides know the job's secret.

        Raises Refused for another version, secret or `encrypt`, and ConnectionError for another program.

        Args:
            encrypt: Whether to use TLS, unless the connection stays within this host. None: as the listener's job does.
        """
        await self._exchange_nonces()
        encrypt = encrypt and bool(self._secret)
        route = self._connection.local_route()
        terms: dict[str, Any] = {"encrypt": encrypt, "route": route}
        if self._is_client:
            await self.send(terms)
        try:
            other = await self.receive()
        except Malformed:
            if not self._is_client:
                await self._connection.write(bytes(4 + TOKEN))  # an empty message that is not signed
            raise Refused("the secrets differ (DPSGD_SECRET, --secret-file)") from None
        wishes = {encrypt, field(other, "encrypt", bool | None)}
        # A tunnel may look local to both sides, but they then see different ports
        uses_tls = wishes - {None} == {True} and not (route and route == other.get("route"))
        if not self._is_client:
            await self.send(terms | {"certificate": tls.server()[1].hex() if uses_tls else None})
        if wishes >= {True, False}:
            raise Refused("only one side encrypts: give --no-encrypt (DPSGD_ENCRYPT=0) on all hosts or on none")
        if uses_tls:
            shown = await self._connection.start_tls(tls.client() if self._is_client else tls.server()[0])
            if self._is_client and shown.hex() != field(other, "certificate", str):
                raise Refused("its certificate is not the one that it has signed: the connection is intercepted")

    async def _exchange_nonces(self) -> None:
        read = self._connection.read
        write = self._connection.write
        nonce = secrets.token_bytes(TOKEN)
        if self._is_client:
            await write(PROTOCOL + nonce)
        protocol = await read(len(PROTOCOL))
        if not protocol.startswith(b"DPSGD/"):
            raise ConnectionError("another program uses that port")
        if not self._is_client:
            await write(PROTOCOL + nonce)
        if protocol != PROTOCOL:
            raise Refused("it runs another version of horovod_dpsgd: install the same on all hosts")
        other_nonce = await read(TOKEN)
        self._transcript = PROTOCOL + (nonce + other_nonce if self._is_client else other_nonce + nonce)

    async def send(self, greeting: dict[str, Any]) -> None:
        text = json.dumps(greeting).encode()
        await self._connection.write(len(text).to_bytes(4, "big") + text + self._sign(self._own + text))

    async def receive(self) -> dict[str, Any]:
        size = int.from_bytes(await self._connection.read(4), "big")
        if size > (MAX_FROM_LISTENER if self._is_client else MAX_FROM_CLIENT):
            raise Malformed(f"a greeting of {size} bytes is too long")
        text = await self._connection.read(size)
        if not hmac.compare_digest(await self._connection.read(TOKEN), self._sign(self._other + text)):
            raise Malformed("the greeting was changed on its way")
        with decoding("a greeting"):
            return {**json.loads(text)}

    async def receive_within(self, seconds: float) -> dict[str, Any]:
        with self._connection.within(seconds):
            return await self.receive()

    def _sign(self, text: bytes) -> bytes:
        signature = hmac.digest(self._secret, self._transcript + text, "sha256")
        self._transcript = signature  # it depends on all that came before
        return signature


@asynccontextmanager
async def request(address: Address, secret: str, **greeting: Any) -> AsyncIterator[Handshake]:
    """Greet a learner without joining its job, and yield the handshake on which it replies. Raises OSError."""
    with await connect(address, HANDSHAKE_TIMEOUT) as socket:
        with (connection := Connection(socket)).within(HANDSHAKE_TIMEOUT):
            handshake = Handshake(connection, secret, is_client=True)
            await handshake.authenticate()
            await handshake.send(greeting)
        yield handshake
