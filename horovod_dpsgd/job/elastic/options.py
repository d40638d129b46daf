"""An elastic learner's options, from environment variables that the launcher or another supervisor sets."""

from __future__ import annotations

import argparse
import errno
import ipaddress
import itertools
import logging
import os
import re
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job.elastic.timeouts import SILENCE
from horovod_dpsgd.terminal.command_line import count, count_from_zero, number

log = logging.getLogger(__name__)

MIN_SECRET_LENGTH = 16  # characters. Whoever answers at a learner's address can test guesses against its signature
CUT_OFF = 3  # the exit status of a learner that has lost the others. Unlike status 2, it says nothing about the job
ANY_PORT = range(1)  # port 0: the system chooses one
ALL_INTERFACES = ("0.0.0.0", "::")


class Address(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def family_of(ip_address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip_address else socket.AF_INET


@dataclass(frozen=True)
class Options:
    """The settings of an elastic learner. Each of the first fields is the variable DPSGD_ + its name in capitals.

    The other fields follow from these variables.

    Attributes:
        meet: Where new learners find the others.
        listen: The only IP address at which this learner listens.
        job: A name. Learners of another name, or of another number of places, are refused.
        places: How many learners there can be.
        place: This learner's place; None for the lowest that is free.
        min_learners: How many it takes to begin a job. One is enough to continue it.
        quorum: With fewer learners than this a part of the job waits, and then fails.
        silence: Seconds without a byte from a learner, after which it counts as dead.
        done: A file that exists once the job has ended, so that a latecomer does not begin it again.
        advertise: The name or address at which others reach this learner, if not `listen`.
        ports: The ports, of which it listens on one.
        secret: What learners prove to each other; empty if anybody may join. It may come from DPSGD_SECRET_FILE.
        open: Whether a job without a secret may listen beyond this host.
        encrypt: Whether links between hosts use TLS, if there is a secret.
        published: For each of `ports`, the number under which other hosts reach it; empty if they are the same.
        has_default_job, has_default_address: Whether DPSGD_JOB and DPSGD_LISTEN are unset, so that both may change.
        compares_settings: Whether the program itself refuses another experiment, so that its arguments may differ.
    """

    meet: Sequence[Address]
    listen: str
    job: str
    places: int
    place: int | None
    min_learners: int
    silence: float
    done: Path | None
    advertise: str | None = None
    ports: range = ANY_PORT
    secret: str = field(default="", repr=False)
    quorum: int = 1
    encrypt: bool = True
    published: Sequence[int] = ()
    open: bool = False
    has_default_job: bool = False
    has_default_address: bool = False
    compares_settings: bool = False

    @property
    def spans_hosts(self) -> bool:
        """Whether other hosts can join."""
        return _spans_hosts(self.listen, self.advertise)

    @property
    def needs_equal_arguments(self) -> bool:
        """Whether only the script's arguments tell this job from another experiment with the same address."""
        return self.has_default_job and not self.compares_settings

    @classmethod
    def from_environment(cls) -> Options:
        """Raises UserError for a variable that is missing or wrong."""
        meet = _read("MEET", addresses)
        places = _read("PLACES", count)
        if meet is None or places is None:
            raise UserError("an elastic learner needs DPSGD_MEET, as HOST:PORT, and DPSGD_PLACES, a number of learners")
        place = _read("PLACE", count_from_zero)
        least = _read("MIN_LEARNERS", count, places)
        if place is not None and place >= places:
            raise UserError(f"DPSGD_PLACE is {place}, but the places are 0 to {places - 1}")
        quorum = _read("QUORUM", count, 1)
        for name, wanted in (("MIN_LEARNERS", least), ("QUORUM", quorum)):
            if wanted > places:
                raise UserError(f"DPSGD_{name} is {wanted}, but there are only {places} places")
        listen = _read("LISTEN", host)
        last_address = _read("LAST_ADDRESS", host)
        if last_address and not is_own(last_address):
            last_address = None
        own_ports = _read("PORTS", ports, ANY_PORT)
        advertise, published = advertised(_read("ADVERTISE", str), own_ports)
        check_ports(own_ports, meet, 1)
        secret = read_secret()
        if 0 < len(secret) < MIN_SECRET_LENGTH and os.environ.get("LOCAL_RANK", "0") == "0":
            log.warning("the job's secret is short enough to be guessed: create one with `openssl rand -hex 32`")
        return cls(
            meet=meet,
            listen=own_address(meet, listen or last_address, advertise),
            job=_read("JOB", str, ",".join(map(str, sorted(meet)))),
            places=places,
            place=place,
            min_learners=least,
            silence=_read("SILENCE", silence, SILENCE),
            done=_read("DONE", Path),
            advertise=advertise,
            ports=own_ports,
            secret=secret,
            quorum=quorum,
            encrypt=_read("ENCRYPT", _switch, True),
            published=published,
            open=is_open(),
            has_default_job=not _read("JOB", str),
            has_default_address=not listen,
            compares_settings=_read("COMPARES_SETTINGS", _switch, False),
        )


def _spans_hosts(listen: str, advertise: str | None) -> bool:
    return bool(advertise) or not ipaddress.ip_address(listen).is_loopback


def is_open() -> bool:
    """Return whether DPSGD_OPEN asks for a job that needs no secret."""
    return bool(_read("OPEN", _switch, False))


def check_secret(secret: str, is_open: bool, listen: str, advertise: str | None) -> None:
    """Raise MachineError if other hosts could join without a secret, and the user has not asked for that."""
    if _spans_hosts(listen, advertise) and not (secret or is_open):
        raise MachineError(
            f"this job has no secret, so whoever reaches {advertise or listen} could read and change its weights. "
            "Create one with `openssl rand -hex 32 > job.secret`, and give all hosts --secret-file job.secret "
            "(DPSGD_SECRET_FILE). On a network that you trust, --open (DPSGD_OPEN=1) does without"
        )


def ranks_per_learner() -> int:
    """Return the number of processes that each learner of this elastic job consists of."""
    return int(_read("RANKS_PER_LEARNER", count, 1))


def _read(name: str, parse: Callable[[str], Any], default: Any = None) -> Any:
    text = os.environ.get(f"DPSGD_{name}")
    try:
        return parse(text) if text else default
    except argparse.ArgumentTypeError as error:
        raise UserError(f"DPSGD_{name}: {error}") from None


def _switch(text: str) -> bool:
    if text not in ("0", "1"):
        raise argparse.ArgumentTypeError(f"{text!r} is neither 0 nor 1")
    return text == "1"


def addresses(text: str) -> list[Address]:
    """Parse HOST:PORT,[IPV6]:PORT. Raises argparse.ArgumentTypeError for anything else, and if the ports differ."""
    found = []
    for word in text.split(","):
        match = re.fullmatch(r"([^\s:\[\]]+|\[[^\s\[\]]+\]):(\d+)", word.strip())
        if not match or not 0 < int(match[2]) < 2**16:
            raise argparse.ArgumentTypeError(f"{text!r} is not HOST:PORT or [IPV6]:PORT, or several with commas")
        found.append(Address(match[1].strip("[]"), int(match[2])))
    if len({address.port for address in found}) > 1:
        raise argparse.ArgumentTypeError(f"{text!r} has several ports: use the same on all hosts")
    return found


def _has_port(text: str) -> bool:
    return text.count(":") == 1 or "]:" in text


def host(text: str) -> str:
    """Parse a name or an IP address. Raises argparse.ArgumentTypeError if it has a port."""
    if _has_port(text):
        raise argparse.ArgumentTypeError(f"{text!r} has a port: give only a name or an IP address")
    return text.strip("[]")


def advertised(text: str | None, own_ports: range) -> tuple[str | None, list[int]]:
    """Parse HOST or HOST:PORT,FIRST-LAST,... Raises UserError unless it has no port, or one for each of `own_ports`."""
    if not text or not _has_port(text):
        return text and host(text), []
    name, _, numbers = text.rpartition(":")
    try:
        published = [port for word in numbers.split(",") for port in ports(word)]
    except argparse.ArgumentTypeError as error:
        raise UserError(f"--advertise: {error}") from None
    if own_ports == ANY_PORT or len(published) != len(own_ports):
        raise UserError(f"--advertise {text} has a port: give --ports too, and one public port for each of them")
    return name.strip("[]"), published


def ports(text: str) -> range:
    """Parse FIRST-LAST, or one port. Raises argparse.ArgumentTypeError for anything else."""
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if not match or not 0 < (first := int(match[1])) <= (last := int(match[2] or first)) < 2**16:
        raise argparse.ArgumentTypeError(f"{text!r} is not a range of ports such as 29401-29408")
    return range(first, last + 1)


def check_ports(own: range, meet: Sequence[Address], learners: int) -> None:
    """Raise UserError unless there is a port for each learner."""
    if own != ANY_PORT and len(own) - (meet[0].port in own) < learners:
        raise UserError(f"ports {own[0]}-{own[-1]} are too few: each learner needs one besides {meet[0].port}")


def read_secret(file: Path | None = None) -> str:
    """Return the secret in `file`, DPSGD_SECRET or DPSGD_SECRET_FILE; "" if there is none.

    Raises UserError for a file that is empty or unreadable, which must not leave the job open.
    """
    if file is None and (secret := os.environ.get("DPSGD_SECRET", "").strip()):
        return secret
    file = file or _read("SECRET_FILE", Path)
    if file is None:
        return ""
    try:
        secret = os.fsdecode(file.read_bytes().replace(b"\0", b"")).strip()  # it is handed on in a variable
    except OSError as error:
        raise UserError(f"cannot read the secret in {file}: {error.strerror}") from None
    if not secret:
        raise UserError(f"{file} is empty: write a secret into it, e.g. with `openssl rand -hex 32`")
    return secret


def silence(text: str) -> float:
    """Parse a limit for silence, which must be long enough for several heartbeats."""
    return number(text, float, 2)


def is_own(ip_address: str) -> bool:
    """Return whether this host still has the address."""
    try:
        with socket.socket(family_of(ip_address), socket.SOCK_DGRAM) as probe:
            probe.bind((ip_address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def own_address(meet: Sequence[Address], wanted: str | None, advertise: str | None = None) -> str:
    """Return the IP address to listen at: that of `wanted`, or else the one from which this host reaches `meet`.

    Raises MachineError if there is none. A name with addresses of both kinds stands for its IPv4 address.
    """
    reason = ""
    for address, family in itertools.product(meet, (socket.AF_INET, socket.AF_INET6)):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                if wanted:
                    probe.bind((wanted, 0))
                else:
                    probe.connect(address)  # sends nothing: the kernel only chooses a route
                own: str = probe.getsockname()[0]
        except (OSError, UnicodeError) as error:
            reason = str(error) if family == family_of(wanted or address.host) else reason
            continue
        if own not in ALL_INTERFACES or advertise:
            return own
        reason = "others need one address of this host to connect to: set it with --listen or --advertise"
    raise MachineError(f"cannot listen at {wanted}: {reason}" if wanted else f"cannot reach {meet[-1]}: {reason}")
