"""Parse command lines, and report a user's mistake as one line, from one process of a job, with exit status 2."""

import argparse
import math
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any, NoReturn

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.processes import environment_rank

BAD_INPUT = 2  # exit status, as of argparse
DIVERGED = 4  # exit status of a run that has diverged. Starting it again would only repeat that
# Seconds that the other processes wait: launchers kill a job when its first process fails, and one must print the line
PRINT_TIMEOUT = 10.0
# `horovod-dpsgd` tells its programs the typed command by `python -X`, which child processes do not inherit
COMMAND_OPTION = "horovod_dpsgd_command"
TYPED_COMMAND: str | None = sys._xoptions.get(COMMAND_OPTION)


class OneLineParser(argparse.ArgumentParser):
    """Prints its description, a module's docstring, unchanged. Refuses abbreviated options: a new one may make them
    ambiguous. Paths may begin with ~, which shells leave as it is in --output=~/runs."""

    def __init__(self, *positional: Any, **named: Any) -> None:
        super().__init__(*positional, **named)
        self.prog = TYPED_COMMAND or self.prog
        self.formatter_class = argparse.RawDescriptionHelpFormatter
        self.allow_abbrev = False
        self.register("type", Path, lambda text: Path(os.path.expanduser(text)))

    def error(self, message: str) -> NoReturn:
        """Exit without printing the usage. All learners find the error before MPI starts, and one prints it."""
        give_up(message, self.prog, speaks=environment_rank() == 0)


class RaisingParser(OneLineParser):
    """Raises UserError instead. For programs that also find errors later, and report all of them with `give_up`."""

    def error(self, message: str) -> NoReturn:
        raise UserError(message)


def give_up(reason: object, program: str | None = None, *, speaks: bool = True) -> NoReturn:
    """End this process with status 2.

    Args:
        speaks: Whether this process prints the reason, in one line.
        program: The name at the beginning of the line (default: the script's), unless `horovod-dpsgd` has started it.
    """
    if speaks:
        complain(reason, program)
    else:
        time.sleep(PRINT_TIMEOUT)
    sys.exit(BAD_INPUT)


@contextmanager
def exit_on_user_error(program: str | None = None, *, speaks: bool = True) -> Iterator[None]:
    """Call `give_up` for a UserError in the block, or in the decorated function."""
    try:
        yield
    except UserError as error:
        give_up(error, program, speaks=speaks)


def complain(reason: object, program: str | None = None) -> None:
    """Print the error line without exiting, for learners that must exit together."""
    name = TYPED_COMMAND or program or Path(sys.argv[0]).name
    print(f"{name}: error: {UserError(reason)}", file=sys.stderr, flush=True)


def split_arguments(argv: list[str]) -> tuple[list[str], list[str]]:
    """Return the arguments before "--", and those after it, which are for training runs."""
    at = argv.index("--") if "--" in argv else len(argv)
    return argv[:at], argv[at + 1 :]


# Types of values


def count(text: str) -> int:
    """Parse a whole number of 1 or more. Raises argparse.ArgumentTypeError for anything else."""
    return number(text, int, 1)


def count_from_zero(text: str) -> int:
    """Parse a whole number of 0 or more. Raises argparse.ArgumentTypeError for anything else."""
    return number(text, int, 0)


def amount(text: str) -> float:
    """Parse a finite number of 0 or more. Raises argparse.ArgumentTypeError for anything else."""
    return number(text, float, 0)


def number[Number: (int, float)](text: str, kind: Callable[[str], Number], least: float) -> Number:
    """Parse a finite number of `least` or more. Raises argparse.ArgumentTypeError for anything else."""
    expected = "a whole number" if kind is int else "a number"
    wrong = argparse.ArgumentTypeError(f"{text!r} is not {expected} of {least} or more")
    try:
        value = kind(text)
    except ValueError:
        raise wrong from None
    if not least <= value < math.inf:
        raise wrong
    return value


def bytes_of(text: str) -> int:
    """Parse a size such as "64", "16KB" or "1.5 GiB"; return bytes.

    Units are powers of 1024, as in OSU's benchmarks, the paper's model sizes and docker's --shm-size. Raises
    argparse.ArgumentTypeError for anything else.
    """
    match = re.fullmatch(r"(\d+(?:\.\d+)?)(?: ?([KMGT])?i?B| ?([KMGT]))?", text, re.ASCII | re.IGNORECASE)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size such as 64, 16KB or 1.5GB")
    unit = (match[2] or match[3] or "_").upper()
    return int(Fraction(match[1]) * 1024 ** "_KMGT".index(unit))
