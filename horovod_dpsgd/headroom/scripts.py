"""Start short runs of a script without a recipe. The learners start `runner`, which runs the script as a trial."""

import json
import shlex
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom import undo
from horovod_dpsgd.headroom.jobs import REQUEST, ShortRuns, fail, last_lines, say
from horovod_dpsgd.headroom.judgement import Outcome, of_script
from horovod_dpsgd.headroom.spec import ALGO, LINE, NO_STEP, TRIAL, TrialSpec
from horovod_dpsgd.system.files import sha256, write_json

PILOT_RUN = ("dpsgd", 0, 0)  # it shows whether learners have unequal numbers of batches, which DDP must know
STEPS = 100  # the default length of a run
EXTENSION_FACTORS = (4, 2)  # a run that is too short is extended by the first that keeps it within SECONDS
SECONDS = 60.0
MIN_STEPS = 20  # shorter runs cannot be judged


class ScriptRuns(ShortRuns):
    """Runs at multiples of the script's learning rates. Its "own rate" is the largest that it sets in a run."""

    has_recipe = False
    _first: dict[str, Any]  # the record of the PILOT_RUN

    def dry_run(self) -> list[str]:
        spec = self._spec("dpsgd", self.options.steps or STEPS, 1.0, 0, "FOLDER")
        variables = f"{ALGO}={spec.algo} {TRIAL}={shlex.quote(str(spec))} " if spec.on_import else ""
        command = variables + shlex.join(self._command(spec))
        return [command, "# then the same for each algo, scale and seed that the search needs"]

    def prepare(self) -> None:
        options = self.options
        if not options.is_python():
            _confirm(options.script)
        self._claim_output(sha256=sha256(Path(options.script)))
        self._choose_steps()
        rate = max(self._first["rates"])
        self.values = {rung: rate * options.factor**rung for rung in range(-options.rungs, options.rungs + 1)}
        self.seeds = list(range(options.seeds))
        self.facts = {"learners": self._first["learners"], "lr": rate}

    def _choose_steps(self) -> None:
        """Choose enough steps for the loss to fall after the warm-up, but no more than the script runs."""
        self.steps = self.options.steps or STEPS
        first = self.outcome(*PILOT_RUN)
        while not self.options.steps and (is_warming_up(self._first["rates"]) or not first.has_learned):
            step_seconds = first.step_seconds
            fitting = [n for n in EXTENSION_FACTORS if step_seconds and n * self.steps * step_seconds <= SECONDS]
            if not fitting:
                break
            self.steps *= fitting[0]
            say(f"that was too short for the loss to fall: all runs get {self.steps} steps")
            first = self.outcome(*PILOT_RUN)
        if len(first.losses) < self.steps and not first.gave_up:
            self.steps = len(first.losses)
            say(f"the script ends after {self.steps} steps, and so do all runs")
            self.outcome(*PILOT_RUN)

    def name(self, algo: str, rung: int, seed: int) -> str:
        return f"{algo}-x{self.options.factor**rung:.4g}-seed{seed}-steps{self.steps}"

    def outcome(self, algo: str, rung: int, seed: int) -> Outcome:
        file = self.options.output / f"{self.name(algo, rung, seed)}.json"
        if not file.exists():
            record, gave_up = self._run(algo, rung, seed)
            write_json(file, {"known": record, "gave_up": gave_up})
        stored = json.loads(file.read_text())
        record = stored["known"]
        if (algo, rung, seed) == PILOT_RUN:
            self._first = record
        if (algo, rung) == ("ssgd", 0):
            self.is_speed_comparable = record["overlapped"]
        return of_script(record["losses"], record.get("step_seconds"), stored["gave_up"])

    def remarks(self) -> list[str]:
        remarks = []
        command = self.options.command()
        if is_warming_up(self._first["rates"]):
            remarks.append("The runs ended during the script's warm-up, below its peak rate: increase --steps.")
        if not self.is_speed_comparable:
            remarks.append("SSGD's gradients were sent after the backward pass: under DDP it would be faster.")
        if self._first.get("adopted"):
            remarks.append(f"To train with DPSGD, your script needs this line (docs/ddp.md):\n  {LINE}")
        return [*remarks, f"To be sure, compare full runs of both:\n  {ALGO}=ssgd {command}\n  {command}"]

    def _spec(self, algo: str, steps: int, scale: float, seed: int, folder: str) -> TrialSpec:
        on_import = "" if self.options.is_python() else f"{__package__}.trial:begin"
        return TrialSpec(self.options.script, algo, steps, scale, seed, folder, on_import=on_import)

    def _command(self, spec: TrialSpec) -> list[str]:
        """The spec is an argument, since not every launcher passes the environment to other hosts."""
        if spec.on_import:
            return self.options.argv()
        python = self.options.python()
        module = "--module" if any(Path(word).name == "deepspeed" for word in python) else "-m"
        return [*python, module, f"{__package__}.runner", *self.options.arguments, f"{TRIAL}={spec}"]

    def _run(self, algo: str, rung: int, seed: int) -> tuple[dict[str, Any], str | None]:
        """Return the learners' record, and the script's last line of output if it stopped early."""
        options = self.options
        is_first = (algo, rung, seed) == PILOT_RUN
        is_uneven = is_first or self._first["joins"]
        began = (options.output / REQUEST).stat().st_mtime
        with undo.afterwards(options.output), tempfile.TemporaryDirectory(dir=options.output.absolute()) as folder:
            spec = self._spec(algo, self.steps, options.factor**rung, seed, folder)
            spec = replace(spec, is_uneven=is_uneven, search_began=began)
            variables = {ALGO: algo, TRIAL: str(spec)}  # the launcher's command may name them, as in `mpirun -x`
            status, log = self._start(self.name(algo, rung, seed), self._command(spec), **variables)
            reports = spec.reports()
        if "refusal" in reports:
            raise UserError(reports["refusal"])
        traceback = reports.pop("traceback", None)
        is_complete = "record" in reports  # then the exit status of the script or its launcher does not matter
        records = map(json.loads, [reports["record"]] if is_complete else reports.values())
        record: dict[str, Any] = max(records, key=lambda record: len(record["losses"]), default={"losses": []})
        losses = record["losses"]
        if status and not is_complete and (not losses or (is_first and not _has_diverged(losses))):
            fail(status, log, traceback)
        if not losses:
            raise UserError(f"{NO_STEP}. The script's output is in {log}")
        if is_first:
            _check(record, has_ended=not status and not is_complete)
        if is_complete or (is_first and not status):
            return record, None
        return record, (traceback or last_lines(log)).rpartition("\n")[2].strip() or f"status {status}"


def _confirm(script: str) -> None:
    """Warn that a shell script's own commands are not undone. At a terminal, raise UserError unless the user agrees."""
    say(
        f"{script} will be run about ten times. Files are restored only where Python changes them after importing "
        "horovod_dpsgd. Any other files that the script writes or removes are not restored."
    )
    if sys.stdin and sys.stdin.isatty() and input("Continue? [y/N] ").strip().lower() not in ("y", "yes"):
        raise UserError("nothing was run")


def is_warming_up(rates: Sequence[float]) -> bool:
    """Return whether the script still raised its rate when the run ended."""
    return rates[-1] == max(rates) > 1.01 * rates[len(rates) // 2]


def _has_diverged(losses: Sequence[float | None]) -> bool:
    """Return whether the loss has risen by more than noise, which would explain why the script failed."""
    first = losses[0]
    last = losses[-1]
    return first is not None and (last is None or last - first > abs(first))


def _check(first: dict[str, Any], has_ended: bool) -> None:
    """Raise UserError if the record of the first run shows that there is nothing to compare."""
    if all(loss is None for loss in first["losses"]):
        raise UserError("no loss was seen: the script never calls backward() on a scalar, or it was never finite")
    if not any(first["rates"]):
        raise UserError("no update had a learning rate, so there is nothing to vary")
    if has_ended and len(first["losses"]) < MIN_STEPS:
        raise UserError(f"the script ends after {len(first['losses'])} steps, and {MIN_STEPS} are needed to judge it")
