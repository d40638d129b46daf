"""Read the stored steps and step times, and multiply them."""

import math
from dataclasses import fields
from pathlib import Path
from statistics import median

from benchmarks.measurements.harness.store import Row, read
from benchmarks.measurements.race.plan import LOCAL, Run


def run_of(line: Row) -> Run:
    return Run(**{field.name: line[field.name] for field in fields(Run)})


def counts_of(line: Row) -> list[float]:
    """Return the steps of each seed in a line of steps.jsonl. They are infinite if the target was not reached."""
    return [count or math.inf for count in line["counts"]]


def step_seconds(part: Row) -> float:
    """Return the time of a usual step in a line of times.jsonl, from the median of its whole periods."""
    entry = run_of(part).entry
    later = part["seconds"]["steps"][entry.first_steps :]
    periods = [sum(later[at - entry.period : at]) for at in range(entry.period, len(later) + 1, entry.period)]
    return float(median(periods)) / entry.period


def run_seconds(part: Row, steps: float) -> float:
    """Return the time of a run of so many steps, of which a `part` was timed."""
    seconds = part["seconds"]
    first = seconds["steps"][: run_of(part).entry.first_steps]
    return float(seconds["start"] + sum(first) + (steps - len(first)) * step_seconds(part) + seconds["end"])


class Results:
    """The lines of one model in an output folder. Of several for the same entry, the last counts."""

    def __init__(self, output: Path, model: str) -> None:
        self.model = model
        self.counted = {run_of(line).entry: line for line in read(output / "steps.jsonl") if line["model"] == model}
        self.timed = [line for line in read(output / "times.jsonl") if line["model"] == model]
        self.parts = {(line["link"], run_of(line).entry): line for line in self.timed if line["loss"] is None}
        self.wholes = {(line["link"], run_of(line).entry): line for line in self.timed if line["loss"] is not None}
        self.local = self.parts.get((None, LOCAL))

    def times(self, part: Row) -> list[float]:
        """Return the seconds to the target for each seed."""
        return [run_seconds(part, steps) for steps in counts_of(self.counted[run_of(part).entry])]

    def fastest(self, link: int, *methods: str) -> Row | None:
        """Return the timed part of the entry that reaches the target first. None unless all methods were timed."""
        parts = [
            part
            for (on, entry), part in self.parts.items()
            if on == link and entry.method in methods and entry in self.counted
        ]
        if {part["method"] for part in parts} != set(methods):
            return None
        return min(parts, key=lambda part: median(self.times(part)))
