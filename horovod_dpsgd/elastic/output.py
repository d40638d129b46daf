"""Print the launcher's lines. A closed terminal or a full disk must not end a job."""

import os
from contextlib import suppress

PROGRAM = "horovod-dpsgd elastic"


def say(line: str) -> None:
    write(2, os.fsencode(f"{PROGRAM}: {line}\n"))


def write(descriptor: int, data: bytes) -> None:
    """Write without a buffer: Python exits with status 120 if it cannot flush one."""
    with suppress(OSError):  # there is nowhere to report it
        os.write(descriptor, data)
