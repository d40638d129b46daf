"""What a learner of an elastic job is told by its environment. The command sets it, or any other supervisor."""

from __future__ import annotations

import argparse
import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.terminal.command_line import count, count_from_zero, number

SILENCE = 10.0  # seconds


class Address(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass(frozen=True)
class Options:
    """Each field is the variable DPSGD_ + its name in capitals.

    meet: where new learners find the others. listen: the only IP address at which this learner listens.
    job: a name. Learners of another name, or of another number of places, are not let in.
    places: how many learners there can be. place: this one's; None for the lowest that is free.
    min_learners: how many it takes to begin a job. One is enough to go on with it.
    silence: seconds without a byte from a learner, after which it counts as dead.
    done: a file that exists once the job has ended, so that a latecomer does not begin it again.
    """

    meet: Sequence[Address]
    listen: str
    job: str
    places: int
    place: int | None
    min_learners: int
    silence: float
    done: Path | None

    @classmethod
    def from_environment(cls) -> Options:
        """Raises UserError for a variable that is missing or wrong."""
        meet, places = _read("MEET", addresses), _read("PLACES", count)
        if meet is None or places is None:
            raise UserError("an elastic learner needs DPSGD_MEET, as HOST:PORT, and DPSGD_PLACES, a number of learners")
        place, least = _read("PLACE", count_from_zero), _read("MIN_LEARNERS", count, places)
        if place is not None and place >= places:
            raise UserError(f"DPSGD_PLACE is {place}, but the places are 0 to {places - 1}")
        if least > places:
            raise UserError(f"DPSGD_MIN_LEARNERS is {least}, but there are only {places} places")
        listen, job = own_address(meet, _read("LISTEN", str)), _read("JOB", str, ",".join(map(str, sorted(meet))))
        return cls(meet, listen, job, places, place, least, _read("SILENCE", silence, SILENCE), _read("DONE", Path))


def _read(name: str, parse: Callable[[str], Any], default: Any = None) -> Any:
    text = os.environ.get(f"DPSGD_{name}")
    try:
        return parse(text) if text else default
    except argparse.ArgumentTypeError as error:
        raise UserError(f"DPSGD_{name}: {error}") from None


def addresses(text: str) -> list[Address]:
    """Parse HOST:PORT,HOST:PORT. Raises argparse.ArgumentTypeError for anything else, and if the ports differ."""
    parts = [word.strip().partition(":") for word in text.split(",")]
    if not all(host and port.isdecimal() and 0 < int(port) < 2**16 for host, _, port in parts):
        raise argparse.ArgumentTypeError(f"{text!r} is not HOST:PORT, or several with commas between them")
    if len({int(port) for _, _, port in parts}) > 1:
        raise argparse.ArgumentTypeError(f"{text!r} has several ports: use the same on all hosts")
    return [Address(host, int(port)) for host, _, port in parts]


def silence(text: str) -> float:
    """Parse a limit for silence, which must be long enough for several heartbeats."""
    return number(text, float, 2)


def own_address(meet: Sequence[Address], wanted: str | None) -> str:
    """Return the IP address to listen at: that of `wanted`, or else the one from which this host reaches `meet`.

    Raises MachineError if there is none.
    """
    for address in meet:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            try:
                if wanted:
                    probe.bind((wanted, 0))
                else:
                    probe.connect(address)  # sends nothing: the kernel only chooses a route
            except (OSError, UnicodeError) as error:
                reason = str(error)
                continue
            own: str = probe.getsockname()[0]
        if own != "0.0.0.0":
            return own
        reason = "others need one address of this host to connect to"
    raise MachineError(f"cannot listen at {wanted}: {reason}" if wanted else f"cannot reach {meet[-1]}: {reason}")
