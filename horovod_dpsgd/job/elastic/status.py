"""Show the learners of a running elastic job. It needs the job's secret, and does not disturb the training.

    horovod-dpsgd status --meet host1:29400 --secret-file job.secret

Exits with status 1 if no host of --meet answers.
"""

import asyncio
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import MachineError, escaped
from horovod_dpsgd.job.elastic import options
from horovod_dpsgd.job.elastic.handshake import HANDSHAKE_TIMEOUT, request
from horovod_dpsgd.terminal.command_line import OneLineParser, complain, exit_on_user_error

PROGRAM = "horovod-dpsgd status"
COLUMNS = {  # the key in the report, its heading, and the format of its value
    "place": ("place", "{}"),
    "host": ("host", "{}"),
    "address": ("address", "{}"),
    "stage": ("stage", "{}"),
    "step": ("step", "{}"),
    "steps_per_second": ("steps per second", "{}"),
    "batch_share": ("batches", "{:.0%}"),
    "distance": ("distance", "{:.2%}"),
    "seconds_since_average": ("averaged", "{} s ago"),
    "waits_for": ("waits for", "{}"),
}


async def ask(meet: Sequence[options.Address], secret: str) -> Any:
    """Return the report of the first host that answers. Raises MachineError with the reason for each if none does."""
    reasons = []
    for address in meet:
        try:
            async with request(address, secret, wants="status") as handshake:
                return await handshake.receive_within(HANDSHAKE_TIMEOUT)
        except OSError as error:
            reasons.append(f"{address}: {error}")
    raise MachineError(f"no status from {'; '.join(reasons)}")


def describe(report: dict[str, Any]) -> str:
    """Return a table of the learners, with the empty places, the last checkpoint and the links' rates below it."""
    rows = [[heading for heading, _ in COLUMNS.values()]]
    rows += [[_cell(each.get(key), form) for key, (_, form) in COLUMNS.items()] for each in report["learners"]]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows]
    checkpoint = report["checkpoint"]
    if checkpoint:
        age = time.time() - checkpoint["time"]
        host = checkpoint.get("host")
        checkpoint = f"{checkpoint['path']}, step {checkpoint['step']}, {age:.0f} s ago, on {host}"
    empty = ", ".join(f"place {place}" for place in report["empty_places"]) or "none"
    lines += [f"empty places: {empty}", f"last checkpoint: {_cell(checkpoint)}"]
    for learner in report["learners"]:
        if learner.get("receives"):
            lines.append(f"learner {learner['place']} receives {learner['receives']}")
        rates = enumerate(learner["link_kbits_per_second"])
        links = [f"{rate / 1000:.1f} to {place}" for place, rate in rates if rate]
        if links:
            lines.append(f"Mbit/s from {learner['place']}: {', '.join(links)}")
    return "\n".join(lines)


def _cell(value: object, form: str = "{}") -> str:
    if isinstance(value, list | tuple):
        return ",".join(map(str, value)) or "-"
    return "-" if value is None else form.format(value)


def main(argv: Sequence[str] | None = None) -> int:
    parser = OneLineParser(PROGRAM, description=__doc__)
    help_text = "the job's rendezvous addresses"
    parser.add_argument("--meet", type=options.addresses, required=True, metavar="HOST:PORT,...", help=help_text)
    parser.add_argument("--secret-file", type=Path, metavar="FILE", help="default: the secret is DPSGD_SECRET")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    args = parser.parse_args(argv)
    with exit_on_user_error(PROGRAM):
        secret = options.read_secret(args.secret_file)
    try:
        report = asyncio.run(ask(args.meet, secret))
    except MachineError as error:
        complain(error, PROGRAM)
        return 1
    print(json.dumps(report) if args.json else escaped(describe(report)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
