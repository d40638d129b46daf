"""The command `horovod-dpsgd`: one name for every program.

    horovod-dpsgd train cv|asr|nlp [options]    train with SSGD, SSGD*, DPSGD or AD-PSGD, on each rank of the launcher
    horovod-dpsgd prepare asr|nlp [options]     prepare recordings or large texts for training
    horovod-dpsgd evaluate RUN [options]        score a run's model on its held-out data, or on other data
    horovod-dpsgd predict RUN FILE... [options] classify, generate text or transcribe with a run's model
    horovod-dpsgd report RUN... [options]       compare runs: a table, a figure or a page
    horovod-dpsgd export RUN FILE_OR_FOLDER     write the averaged model as a state dict, or for from_pretrained
    horovod-dpsgd headroom [options]            find the largest stable learning rate of SSGD and DPSGD
    horovod-dpsgd doctor                        under torchrun or mpirun: check that these hosts exchange weights
    horovod-dpsgd restart [options] -- COMMAND  restart a job when it fails
    horovod-dpsgd elastic [options] SCRIPT      keep training while learners fail and new ones join
    horovod-dpsgd status --meet HOST:PORT       show the learners of a running elastic job

Each has --help. --version prints the version.
"""

import os
import sys
from pathlib import Path
from typing import NoReturn

from horovod_dpsgd import __version__
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal.command_line import COMMAND_OPTION, give_up

MODULES = {name: name for name in ("report", "export", "headroom", "doctor", "restart", "elastic")}
MODULES["status"] = "job.elastic.status"
SCRIPTS = {
    "train": {
        "cv": "train an image classifier",
        "asr": "fine-tune Whisper, or train the acoustic model of a speech recognizer",
        "nlp": "train a language model, a chat model or a text classifier",
    },
    "prepare": {
        "asr": "turn recordings with transcripts, or Kaldi's files, into training data",
        "nlp": "tokenize a large text before training",
    },
}
INFERENCE = ("evaluate", "predict")
HELP = ("-h", "--help")
PACKAGE = Path(__file__).resolve().parent
HOMES = (PACKAGE / "programs", PACKAGE.parent)  # of benchmarks/: in an installed package (setup.py), and in a clone


def main() -> None:
    """Replace this process by the program that is asked for, which has all of the terminal, the signals and MPI."""
    if len(sys.argv) < 2 or sys.argv[1] in HELP:
        print(__doc__)
        return
    if sys.argv[1] in ("-V", "--version"):
        print(f"horovod-dpsgd {__version__}")
        return
    if sys.argv[1] in SCRIPTS and sys.argv[2:] and sys.argv[2] in HELP:
        print(_help_of(sys.argv[1]))
        return
    command = " ".join(["horovod-dpsgd", *sys.argv[1 : 3 if sys.argv[1] in SCRIPTS else 2]])
    os.execv(sys.executable, [sys.executable, "-X", f"{COMMAND_OPTION}={command}", *program(sys.argv[1:])])


def _help_of(name: str) -> str:
    programs = "".join(f"    {area:5}{purpose}\n" for area, purpose in SCRIPTS[name].items())
    usage = f"usage: horovod-dpsgd {name} {'|'.join(SCRIPTS[name])} [options]"
    return f"{usage}\n\n{programs}\nEach has its own options: see, for example, horovod-dpsgd {name} nlp --help."


def program(argv: list[str]) -> list[str]:
    """Return Python's arguments for a command line; end this process with a line where there is no such program."""
    name, *rest = argv
    if name in MODULES:
        return ["-m", f"horovod_dpsgd.{MODULES[name]}", *rest]
    if name in INFERENCE:
        return [str(script("inference", name)), *rest]
    if name not in SCRIPTS:
        _give_up(f"unknown command {name!r}; known: {', '.join([*SCRIPTS, *INFERENCE, *MODULES])}")
    if not rest or rest[0] not in SCRIPTS[name]:
        _give_up(f"{name} needs one of {', '.join(SCRIPTS[name])}" + (f", not {rest[0]!r}" if rest else ""))
    return [str(script(rest[0], name)), *rest[1:]]


def script(area: str, name: str = "train") -> Path:
    """The path of benchmarks/AREA/NAME.py, wherever this package is installed."""
    paths = [home / "benchmarks" / area / f"{name}.py" for home in HOMES]
    return next((path for path in paths if path.exists()), paths[0])


def _give_up(reason: str) -> NoReturn:
    give_up(reason, "horovod-dpsgd", speaks=environment_local_rank() == 0)


if __name__ == "__main__":
    main()
