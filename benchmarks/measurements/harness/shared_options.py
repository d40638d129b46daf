"""Command-line options that measurements share, and errors.

An error is one line, printed by one learner, and exit status 2 on all.
"""

import argparse
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import cast

from benchmarks.measurements.harness import models
from horovod_dpsgd.mixing import Compression, Mixing
from horovod_dpsgd.terminal.command_line import OneLineParser, amount, bytes_of, count
from horovod_dpsgd.topology import TOPOLOGIES, Matching

BFLOAT16 = "bfloat16"


def parser(description: str | None, rounds: int | None = 9) -> OneLineParser:
    """Return a parser with the options that all measurements share.

    Args:
        rounds: The default of --turns; None leaves that option out.
    """
    p = OneLineParser(description=description)
    p.add_argument("--output", type=Path, metavar="FILE", help="also write JSON lines to this file")
    if rounds is not None:
        p.add_argument("--turns", type=count, default=rounds, help="number of rounds (default: %(default)s)")
    help_text = "time limit of a comparison, after at least three rounds (default: %(default)s)"
    p.add_argument("--budget", type=amount, default=60.0, metavar="SECONDS", help=help_text)
    return p


def add_exchange(p: argparse.ArgumentParser, concerns: str = "the gossip exchange") -> None:
    """Add --topology and --compression.

    Args:
        concerns: What they apply to, for the help.
    """
    p.add_argument(
        "--topology", choices=list(TOPOLOGIES), default=Matching.name, help=f"for {concerns} (default: %(default)s)"
    )
    help_text = f"compression of its weights: none, {BFLOAT16}, or a number such as 64"
    p.add_argument("--compression", type=_compression, default="none", help=help_text)


def _compression(text: str) -> Compression:
    try:
        return Mixing(cast(Compression, text) if text.isidentifier() else float(text)).compression
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def check_exchange(p: argparse.ArgumentParser, args: argparse.Namespace) -> None:
    """Refuse --compression for a topology that cannot compress weights."""
    if args.compression == "bfloat16" and TOPOLOGIES[args.topology].summed:
        p.error(f"--compression bfloat16: topology {args.topology} exchanges no weights in bfloat16")


def exchange_name(what: str, topology: str, compression: Compression) -> str:
    """Return `what`, followed by topology and compression unless they are the defaults: "gossip exchange (ring)"."""
    options = [topology]
    if compression != "none":
        options.append(f"{compression}".removesuffix(".0"))
    return what if options == [Matching.name] else f"{what} ({', '.join(options)})"


def weights_size(text: str) -> int:
    """Return a number of bytes that holds at least one float32."""
    nbytes = bytes_of(text)
    if nbytes < 4:
        raise argparse.ArgumentTypeError(f"{text!r} is too small for a weight, which takes 4 bytes")
    return nbytes


def weights_sizes(text: str) -> list[int]:
    return [weights_size(size) for size in text.split(",")]


def model(text: str) -> str:
    try:
        models.maker(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    return text


def names(known: Iterable[str]) -> Callable[[str], list[str]]:
    """Return the type of a list of known names, without repetition."""

    def parse(text: str) -> list[str]:
        chosen = text.split(",")
        for name in chosen:
            if name not in known:
                raise argparse.ArgumentTypeError(f"unknown {name!r}: choose from {', '.join(map(repr, known))}")
        if len(set(chosen)) < len(chosen):
            raise argparse.ArgumentTypeError(f"{text!r} has a name twice")
        return chosen

    return parse
