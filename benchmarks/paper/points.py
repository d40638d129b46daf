"""Measure many independent points: divide them among the learners, and save each result, so that none is repeated.

A finished point is a line of JSON. Every learner appends to its own file, and at the end the files are merged. An
interrupted measurement continues with the results that exist, with any number of learners.
"""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.report import archive
from horovod_dpsgd.system.files import json_numbers, write_whole

Point = dict[str, Any]  # a point's coordinates and the values measured there: numbers, strings and lists of numbers


@dataclass(frozen=True)
class Points:
    """The content of a file that `measure_all` has written.

    Attributes:
        name: The name of the file, without its ending.
        setup: The settings that the values depend on.
        points: The points, with their values.
    """

    name: str
    setup: Point
    points: list[Point]


def load(path: Path) -> Points:
    """Read such a file, also from an archive. Non-finite numbers are NaN. Raises UserError for any other file."""
    lines = list(_lines(path, archive.text(path) if archive.has(path) else ""))
    if not lines or "setup" not in lines[0]:
        raise UserError(f"{path} holds no points")
    return Points(path.stem, lines[0]["setup"], [line["point"] | _numbers(line["measured"]) for line in lines[1:]])


def save(path: Path, setup: Point, results: Iterable[tuple[Point, Point]]) -> None:
    """Write such a file from points, each with its measured values."""
    lines = [{"setup": setup}, *({"point": point, "measured": values} for point, values in results)]
    path.parent.mkdir(parents=True, exist_ok=True)
    write_whole(path, "".join(json.dumps(line) + "\n" for line in lines))


def measure_all(
    points: Sequence[Point],
    measure: Callable[[Point], Point],
    path: Path,
    setup: Point,
    learners: Learners,
    say: Callable[[str], None] = lambda line: None,
) -> list[Point]:
    """Return every point, in order, with the values of `measure(point)` added; save the same to `path`. Collective.

    Raises UserError, on all learners, if the file was measured with another setup. Numbers that are not finite are null
    in the file, and NaN in the result.

    Args:
        setup: All other settings that the values depend on; it becomes the first line of the file.
    """
    done = learners.by_first(lambda: _merge(path, setup, []))  # so that the learners append to new files
    missing = [point for point in points if _key(point) not in done]
    if learners.rank == 0 and done:
        say(f"{len(points) - len(missing)} of {len(points)} points were measured before")
    share = missing[learners.rank :: learners.size]
    if share:
        with path.with_name(f"{path.name}.part-{learners.rank:03d}").open("a") as file:
            for number, point in enumerate(share, 1):
                line = {"point": point, "measured": json_numbers(measure(point))}
                file.write(json.dumps(line) + "\n")
                file.flush()
                if learners.rank == 0:
                    say(f"{number} of {len(share)} points of learner 0's share")
    learners.without_timeout().barrier("the last of the points")  # learners may finish at very different times
    done = learners.by_first(lambda: _merge(path, setup, points))
    return [point | _numbers(done[_key(point)]) for point in points]


def _merge(path: Path, setup: Point, points: Sequence[Point]) -> dict[str, Point]:
    """Merge all results into one file, those of `points` first. Raises UserError if one of these is missing."""
    try:
        done = _read(path, setup)
        absent = sum(_key(point) not in done for point in points)
        if absent:
            raise UserError(
                f"{absent} of {len(points)} points are not in {path.parent}, which all learners must see: give another "
                "--output, or the same again to measure them"
            )
        keys = dict.fromkeys([*map(_key, points), *done])
        save(path, setup, ((json.loads(key), done[key]) for key in keys))
        for part in path.parent.glob(f"{path.name}.part-*"):
            part.unlink()
    except OSError as error:
        raise UserError(f"cannot write to {path}, or read it: {error.strerror}") from error
    return done


def _read(path: Path, setup: Point) -> dict[str, Point]:
    """Return the measured values by point. Raises UserError if they were measured with another setup."""
    lines = list(_lines(path, path.read_text() if path.exists() else ""))
    if lines and "setup" in lines[0] and lines[0]["setup"] != json.loads(json.dumps(setup)):
        before = lines[0]["setup"]
        changed = ", ".join(f"{key} {before.get(key)!r}" for key in setup if before.get(key) != setup[key])
        raise UserError(f"{path} was measured with {changed or 'other settings'}: give another --output, or remove it")
    for part in sorted(path.parent.glob(f"{path.name}.part-*")) if path.exists() else []:
        lines += _lines(part, part.read_text())
    return {_key(line["point"]): line["measured"] for line in lines if "point" in line}


def _lines(path: Path, text: str) -> Iterator[dict[str, Any]]:
    """Yield the complete lines of a file's text. An incomplete last line is left out."""
    for line in text.split("\n")[:-1]:
        try:
            entry = json.loads(line)
        except ValueError as error:
            raise UserError(f"{path} is damaged ({error}): give another --output, or remove it") from error
        if not isinstance(entry, dict):
            raise UserError(f"{path} holds no points: give another --output, or remove it")
        yield entry


def _key(point: Point) -> str:
    return json.dumps(point, sort_keys=True)


def _numbers(values: Any) -> Any:
    if isinstance(values, dict):
        return {name: _numbers(value) for name, value in values.items()}
    if isinstance(values, list):
        return [_numbers(value) for value in values]
    return math.nan if values is None else values
