"""Read lists of hosts as horovodrun, Open MPI and MPICH take them."""

import argparse
import re
from collections.abc import Iterable
from pathlib import Path

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.terminal.command_line import count

# A name cannot begin with a dash, which ssh would take for an option
ENTRY = re.compile(r"(?P<name>(\w[\w.-]*@)?(\w[\w.-]*|\[[\w:.%]+]))(:(?P<slots>\d+))?(?P<keys>(\s+[\w-]+\s*=\s*\S+)*)")
SLOT_KEYS = ("slots", "cpu", "count", "max_slots", "max-slots")  # by priority


def from_list(text: str) -> dict[str, int]:
    """Parse HOST:SLOTS,HOST:SLOTS. Returns the slots of each host, or raises argparse.ArgumentTypeError."""
    return _slots(text.split(","))


def from_file(path: str) -> dict[str, int]:
    """Like `from_list`, for a file with a host on each line."""
    try:
        text = "".join(text_files.decoded(Path(path), [Path(path).expanduser().read_bytes()]))
    except (OSError, UserError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return _slots(line.partition("#")[0] for line in text.splitlines())


def first_slots(slots: dict[str, int], processes: int) -> dict[str, int]:
    """Return the slots that `-np` takes. Like horovodrun, it fills one host after the other. Raises UserError."""
    if processes > sum(slots.values()):
        raise UserError(f"-np {processes} is more than the {sum(slots.values())} slots of the hosts: write HOST:SLOTS")
    taken: dict[str, int] = {}
    for name, number in slots.items():
        left = processes - sum(taken.values())
        if left:
            taken[name] = min(number, left)
    return taken


def _slots(entries: Iterable[str]) -> dict[str, int]:
    slots: dict[str, int] = {}
    for entry in filter(None, map(str.strip, entries)):
        match = ENTRY.fullmatch(entry)
        keys = dict(re.findall(r"([\w-]+)\s*=\s*(\S+)", entry))
        if not match or keys.keys() - SLOT_KEYS:
            raise argparse.ArgumentTypeError(f"{entry!r:.80} is not HOST, HOST:SLOTS or 'HOST slots=SLOTS'")
        name = re.sub(r"[][]", "", match["name"])
        number = match["slots"] or next((keys[key] for key in SLOT_KEYS if key in keys), "1")
        slots[name] = slots.get(name, 0) + count(number)  # PBS and LSF repeat a host for each of its slots
    if not slots:
        raise argparse.ArgumentTypeError("no host is named")
    return slots
