"""The start of every connection: both sides prove that they know the job's secret, and then exchange greetings.

    caller                                     listener
    protocol, nonce                    ->
                                       <-      protocol, nonce
    HMAC(nonces, "caller")             ->
                                       <-      HMAC(nonces, "listener")
    greeting, with its HMAC            ->
                                       <-      greeting, with its HMAC

The caller proves first, so a stranger who connects gets nothing to guess the secret from. One who listens at the job's
port does, which is why the secret must be long. A proof is valid for one connection and one role, so it cannot be
replayed or reflected. Greetings are signed because they decide whether a connection is kept: such a listener cannot
turn a call that it relays into a link of its own.
"""

from __future__ import annotations

import hmac
import json
import os
import secrets
from typing import Any

from horovod_dpsgd.job.elastic.connection import Connection

PROTOCOL = b"DPSGD/2\n"
TOKEN = 32  # bytes of a nonce, and of an HMAC-SHA256
LONGEST_CALL, LONGEST_ANSWER = 2**16, 2**22  # bytes of a greeting
PATIENCE = 5.0  # seconds for the whole handshake
# Raised by a connection that breaks, and by a message that no learner has written
BROKEN = (OSError, ValueError, TypeError, LookupError, ArithmeticError, AttributeError, RuntimeError)


class Refused(ConnectionError):
    """The other side runs this library, but does not belong to this job."""


class Handshake:
    """One side of the handshake. With an empty secret it admits whoever speaks the protocol."""

    def __init__(self, connection: Connection, secret: str, is_caller: bool) -> None:
        self._connection, self._secret, self._is_caller = connection, os.fsencode(secret), is_caller
        self._own, self._other = (b"caller", b"listener") if is_caller else (b"listener", b"caller")
        self._nonces = b""

    async def authenticate(self) -> None:
        """Raises Refused for another version or secret, and ConnectionError for another program."""
        read, write, nonce = self._connection.read, self._connection.write, secrets.token_bytes(TOKEN)
        if self._is_caller:
            await write(PROTOCOL + nonce)
        protocol = await read(len(PROTOCOL))
        if not protocol.startswith(b"DPSGD/"):
            raise ConnectionError("another program uses that port")
        if not self._is_caller:
            await write(PROTOCOL + nonce)
        if protocol != PROTOCOL:
            raise Refused("it runs another version of horovod_dpsgd: install the same on all hosts")
        other_nonce = await read(TOKEN)
        self._nonces = nonce + other_nonce if self._is_caller else other_nonce + nonce

        if self._is_caller:
            await write(self._signature(self._own))
        is_proven = hmac.compare_digest(await read(TOKEN), self._signature(self._other))
        if not self._is_caller:
            await write(self._signature(self._own) if is_proven else bytes(TOKEN))
        if not is_proven:
            raise Refused("the secrets differ (DPSGD_SECRET, --secret-file)")

    async def send(self, greeting: dict[str, Any]) -> None:
        text = json.dumps(greeting).encode()
        await self._connection.write(len(text).to_bytes(4, "big") + text + self._signature(self._own + text))

    async def receive(self) -> Any:
        size = int.from_bytes(await self._connection.read(4), "big")
        if size > (LONGEST_ANSWER if self._is_caller else LONGEST_CALL):
            raise ConnectionError(f"a greeting of {size} bytes is too long")
        text = await self._connection.read(size)
        if not hmac.compare_digest(await self._connection.read(TOKEN), self._signature(self._other + text)):
            raise ConnectionError("the greeting was changed on its way")
        return json.loads(text)

    def _signature(self, text: bytes) -> bytes:
        return hmac.digest(self._secret, self._nonces + text, "sha256")
