"""Write the results of a measurement as JSON lines in a file, and as a table on the terminal. Only rank 0 writes.

The first line of the file describes the run: command, machine, versions.
"""

from __future__ import annotations

import argparse
import atexit
import csv
import io
import json
import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks.measurements.harness import measure, store
from benchmarks.measurements.harness.store import Row
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.report import table
from horovod_dpsgd.system import machine

REPOSITORY = Path(__file__).resolve().parents[3]


class Output:
    """Writes the rows of one measurement to `args.output` (`shared_options.parser`). The constructor is collective."""

    def __init__(self, args: argparse.Namespace, bench: str, learners: Learners) -> None:
        self.rows: list[dict[str, Any]] = []
        self._writes = learners.rank == 0
        self._bench = bench
        emulated = learners.nodes > 1 and measure.on_one_machine(learners)
        self._file = None
        reason = None
        if self._writes and args.output:
            try:
                args.output.parent.mkdir(parents=True, exist_ok=True)
                self._file = args.output.open("w")
                atexit.register(self._file.close)
            except OSError as error:
                reason = f"--output {args.output}: {error.strerror}"
        reason = learners.broadcast(reason)
        if reason:
            refuse(learners, reason)
        if self._writes:
            about = _about(learners, emulated)
            self._write({"kind": "run", "bench": bench} | about)
            self.say(f"# {bench}: {learners.size} ranks on {learners.nodes} host(s); {about['machine']}")

    def row(self, **values: Any) -> None:
        self.rows.append(values)
        self._write({"kind": "row", "bench": self._bench} | values)

    def skip(self, what: str, reason: str) -> None:
        """Record that something was not measured, and why."""
        self._write({"kind": "skipped", "bench": self._bench, "what": what, "reason": reason})
        self.say(f"# not measured: {what}: {reason}")

    def say(self, line: str) -> None:
        if self._writes:
            print(line, flush=True)

    def progress(self, line: str) -> None:
        """Print a line about progress on standard error, apart from the results."""
        if self._writes:
            print(f"# {line}", file=sys.stderr, flush=True)

    def table(self, header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self.say("\n" + table.markdown(header, rows) + "\n")

    def _write(self, line: dict[str, Any]) -> None:
        if self._file:
            rounded = json.loads(json.dumps(line), parse_float=lambda number: float(f"{float(number):.5g}"))
            print(json.dumps(rounded), file=self._file, flush=True)


def _about(learners: Learners, emulated: bool) -> dict[str, Any]:
    from horovod_dpsgd.training.startup.versions import versions
    from horovod_dpsgd.training.storage.run_log import git_revision

    return {
        "command": command(learners.size),
        "learners": learners.size,
        "nodes": learners.nodes,
        "emulated_hosts": emulated,
        "threads": torch.get_num_threads(),
        "machine": machine.in_words(),
        "versions": versions(),
        "git": git_revision(),
        "date": time.strftime("%Y-%m-%d"),
    }


def command(learners: int) -> str:
    """Return the command line of this program, as typed in the root of the repository, without --output."""
    script, *argv = sys.argv
    if "--output" in argv:
        at = argv.index("--output")
        del argv[at : at + 2]
    path = Path(script).resolve()
    script = str(path.relative_to(REPOSITORY)) if path.is_relative_to(REPOSITORY) else Path(script).name
    launcher = ["mpirun", "-np", str(learners), "python"] if learners > 1 else ["python"]
    if torch.distributed.is_torchelastic_launched():
        launcher = ["torchrun", "--nproc-per-node", os.environ["LOCAL_WORLD_SIZE"]]
    return shlex.join([*launcher, script, *argv])


@dataclass(frozen=True)
class Lines:
    """A parsed result file.

    Attributes:
        name: The file's name, without .jsonl.
        about: Metadata of the run.
        skipped: What could not be measured.
    """

    name: str
    about: Row
    rows: list[Row]
    skipped: Sequence[Row] = ()

    @classmethod
    def read(cls, file: Path) -> Lines:
        """A missing file has no rows. Raises UserError if the file is damaged."""
        lines = store.read(file)
        about = {key: value for line in lines if line.get("kind") in ("job", "run") for key, value in line.items()}
        rows, skipped = ([line for line in lines if line.get("kind") == kind] for kind in ("row", "skipped"))
        return cls(file.stem, about, rows, skipped)

    @property
    def cores(self) -> int:
        """Return the number of cores of the machine."""
        return machine.cores_in(self.about.get("machine", ""))

    @property
    def between_nodes(self) -> bool:
        return bool(self.about.get("nodes", 1) > 1)


def with_quartiles(row: Row) -> str:
    """Return the ratio of a `Times.row` as "1.021 (1.000 - 1.049)"."""
    return "{:.3f} ({:.3f} - {:.3f})".format(row["ratio"], *row["ratio_quartiles"])


def duration(seconds: float) -> str:
    """Return "12.3 ms" for 0.0123."""
    for unit, size in (("s", 1.0), ("ms", 1e-3)):
        if seconds >= 0.9995 * size:  # rounded to three digits this is 1
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds / 1e-6:.3g} us"


def size_name(nbytes: int) -> str:
    """Return "44 MB" for 44 * 2**20."""
    for unit, size in (("GB", 2**30), ("MB", 2**20), ("KB", 2**10)):
        if nbytes >= size:
            return f"{nbytes / size:g} {unit}"
    return f"{nbytes} B"


def csv_text(lines: Sequence[Mapping[str, object]], **formats: str) -> str:
    """Return lines as CSV. A cell that a line lacks, or that is None, is empty.

    Args:
        formats: The format of each column, such as ".4f".
    """
    columns = list(dict.fromkeys(column for line in lines for column in line))
    text = io.StringIO()
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    for line in lines:
        writer.writerow({key: format(cell, formats.get(key, "")) for key, cell in line.items() if cell is not None})
    return text.getvalue()
