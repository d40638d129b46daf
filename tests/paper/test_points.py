"""Points of a landscape are measured once, and kept in a file."""

from __future__ import annotations

import json
import math

import pytest
from support.known_landscapes import one_thread  # noqa: F401

from benchmarks.paper import points
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.learners import Learners


def squares(learners, path, wanted, measured, setup=None):
    def measure(point):
        measured.append(point["x"])
        return {"square": point["x"] ** 2 if point["x"] < 9 else math.inf}

    return points.measure_all([{"x": x} for x in wanted], measure, path, setup or {"samples": 5}, learners)


def test_points_are_measured_once_and_those_that_are_missing_later(learners, tmp_path):
    path, measured = tmp_path / "deep" / "squares.jsonl", []
    assert squares(learners, path, [1, 2], measured) == [{"x": 1, "square": 1}, {"x": 2, "square": 4}]
    again = squares(learners, path, [3, 2, 9], measured)
    assert measured == [1, 2, 3, 9]
    assert [line["x"] for line in again] == [3, 2, 9] and math.isnan(again[2]["square"])
    head, *lines = map(json.loads, path.read_text().splitlines())
    assert head == {"setup": {"samples": 5}}
    assert [line["point"]["x"] for line in lines] == [3, 2, 9, 1]
    assert lines[2]["measured"] == {"square": None}
    assert [file.name for file in path.parent.iterdir()] == ["squares.jsonl"]


def test_an_interrupted_measurement_goes_on_with_what_any_learner_had_finished(learners, tmp_path):
    path, measured = tmp_path / "squares.jsonl", []
    squares(learners, path, [], measured)
    for rank, x in ((0, 4), (3, 6)):
        line = json.dumps({"point": {"x": x}, "measured": {"square": x * x}})
        path.with_name(f"{path.name}.part-{rank:03d}").write_text(f"{line}\n" + line[:20])  # ends in half a line
    assert [line["square"] for line in squares(learners, path, [4, 5, 6], measured)] == [16, 25, 36]
    assert measured == [5]


def test_points_of_another_set_up_are_not_taken_for_these(learners, tmp_path):
    squares(learners, tmp_path / "a.jsonl", [1], [])
    with pytest.raises(UserError, match=r"a\.jsonl was measured with samples 5: give another --output"):
        squares(learners, tmp_path / "a.jsonl", [1], [], {"samples": 6})


@pytest.mark.parametrize(("text", "line"), [("{no json}\n", "is damaged"), ("3\n", "holds no points")])
def test_a_file_that_is_none_of_points_is_one_line(learners, tmp_path, text, line):
    (tmp_path / "a.jsonl").write_text(text)
    with pytest.raises(UserError, match=rf"a\.jsonl {line}.*give another --output"):
        squares(learners, tmp_path / "a.jsonl", [1], [])
    assert (tmp_path / "a.jsonl").read_text() == text


def test_an_output_that_cannot_be_written_is_one_line(learners, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(UserError, match="cannot write to"):
        squares(learners, tmp_path / "file" / "a.jsonl", [1], [])


def test_a_file_that_is_damaged_meanwhile_is_an_error_that_all_learners_hear_of(learners, tmp_path, monkeypatch):
    broadcasts, broadcast = [], Learners.broadcast
    monkeypatch.setattr(Learners, "broadcast", lambda self, thing: broadcasts.append(thing) or broadcast(self, thing))

    def damage(_point):
        (tmp_path / "a.jsonl").write_text("{no json}\n")
        return {"square": 1}

    with pytest.raises(UserError, match="is damaged"):
        points.measure_all([{"x": 1}], damage, tmp_path / "a.jsonl", {}, learners)
    assert isinstance(broadcasts[-1], UserError)
