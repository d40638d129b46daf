"""Runs in a zip file are read like those in a folder, added one by one, and not lost by an interruption."""

import re
import shutil
import subprocess
import sys
import zipfile

import pytest
from conftest import environment
from support.finished_runs import ASKED, job, write_asked, write_run

from benchmarks.paper import keeping, launch, measurement, points
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import __main__ as report_command
from horovod_dpsgd.report import archive, runs


@pytest.fixture
def packed(tmp_path):
    """Packs two runs into kept.zip, as `zip -r kept.zip kept` does; returns the runs as read before."""
    before = [write_run(tmp_path / "kept" / algo, algo) for algo in ("ssgd", "dpsgd")]
    shutil.make_archive(tmp_path / "kept", "zip", tmp_path, "kept")
    shutil.rmtree(tmp_path / "kept")
    return before


def names_in(path):
    with zipfile.ZipFile(path) as packed:
        assert packed.testzip() is None
        return [name for name in packed.namelist() if not name.endswith("/")]


def test_a_run_in_an_archive_reads_as_in_the_folder(packed):
    assert [runs.load(run.folder) for run in packed] == packed


@pytest.mark.parametrize(
    ("given", "rows"), [("kept", 2), ("kept.zip", 2), ("kept/*", 2), ("kept/dp*", 1), ("kept/ssgd", 1), ("*.zip", 0)]
)
def test_the_command_takes_archives_and_what_is_in_them(given, rows, packed, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["report", given])
    if rows:
        report_command.main()
        assert capsys.readouterr().out.count("|\n") == 2 + rows
    else:
        with pytest.raises(SystemExit):
            report_command.main()
        assert "holds no finished run" in capsys.readouterr().err


@pytest.mark.parametrize(("place", "rows"), [("kept", 2), ("kept/ssgd", 1)])
def test_an_archive_may_hold_several_folders_or_what_is_in_one(place, rows, packed, tmp_path, monkeypatch, capsys):
    """As file managers pack what is chosen there, and `zip -r` in the folder itself."""
    shutil.unpack_archive(tmp_path / "kept.zip", tmp_path)
    (tmp_path / place / "__MACOSX").mkdir()
    (tmp_path / place / "__MACOSX" / "._result.json").touch()
    shutil.make_archive(tmp_path / "sent", "zip", tmp_path / place)
    monkeypatch.setattr(sys, "argv", ["report", str(tmp_path / "sent.zip")])
    report_command.main()
    assert capsys.readouterr().out.count("|\n") == 2 + rows


def test_a_run_counts_once(tmp_path, monkeypatch, capsys):
    write_run(tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["report", "run", "run/", str(tmp_path / "run")])
    report_command.main()
    once = capsys.readouterr().out
    shutil.copytree("run", "run (copy)")
    for given, said in ((["run"], ""), (["run", "run (copy)"], "skipped, copies of other runs: run (copy)\n")):
        monkeypatch.setattr(sys, "argv", ["report", *given])
        report_command.main()
        assert capsys.readouterr() == (once, said)


def test_a_folder_of_runs_is_read_as_its_archive_is(packed, tmp_path, monkeypatch, capsys):
    def report(name):
        monkeypatch.setattr(sys, "argv", ["report", str(tmp_path / name)])
        report_command.main()
        return capsys.readouterr()

    expected = report("kept.zip")
    shutil.unpack_archive(tmp_path / "kept.zip", tmp_path)
    (tmp_path / "kept.zip").unlink()
    assert report("kept") == expected


@pytest.mark.parametrize("keep", ["kept", "kept.zip"])
def test_runs_are_added_as_they_end_and_unpack_to_the_folder(keep, packed, tmp_path):
    for name in ("new", "newer"):
        write_asked(tmp_path / "runs" / name)
        launch.run_all([job(name)], launch.Workspace(tmp_path / "runs", ("false",), keep=tmp_path / keep))
    expected = {f"kept/{run}/{file}" for run in ("dpsgd", "new", "newer", "ssgd") for file in job("").files}
    assert set(names_in(tmp_path / "kept.zip")) == expected
    assert not (tmp_path / "kept").exists()
    shutil.rmtree(tmp_path / "runs")
    found = launch.run_all([job("new")], launch.Workspace(tmp_path / "runs", ("false",), keep=tmp_path / keep))
    assert [run.folder.name for run in found.runs] == ["new"]
    shutil.unpack_archive(tmp_path / "kept.zip", tmp_path)
    (tmp_path / "kept.zip").unlink()
    assert [runs.load(run.folder) for run in packed] == packed


def test_a_new_archive_is_begun_where_one_is_named(tmp_path):
    write_asked(tmp_path / "runs/run")
    launch.run_all([job("run")], launch.Workspace(tmp_path / "runs", ("false",), keep=tmp_path / "new/kept.zip"))
    assert names_in(tmp_path / "new/kept.zip") == ["kept/run/metrics.jsonl", "kept/run/result.json"]


def test_a_run_that_was_made_anew_replaces_the_one_that_was_kept(packed, tmp_path):
    (tmp_path / "file").write_text("another")
    keeping.put(tmp_path / "kept", {"ssgd/result.json": tmp_path / "file"})
    assert len(names_in(tmp_path / "kept.zip")) == 4
    assert archive.read(tmp_path / "kept/ssgd/result.json") == b"another"


def add(tmp_path, before, *names):
    """Start a process that puts a file into the archive under each of these names."""
    code = (
        "import os, signal, sys; from pathlib import Path\n"
        "from benchmarks.paper import keeping\n"
        f"{before}\n"
        "for name in sys.argv[1:]: keeping.put(Path('kept'), {f'{name}/result.json': Path('file')})"
    )
    return subprocess.Popen([sys.executable, "-c", code, *names], cwd=tmp_path, env=environment())


def test_an_interruption_loses_nothing(packed, tmp_path):
    """The process is killed after it has written the new archive, before it replaces the old one."""
    (tmp_path / "file").write_text("{}")
    there = names_in(tmp_path / "kept.zip")
    killed = add(tmp_path, "os.fsync = lambda file: os.kill(os.getpid(), signal.SIGKILL)", "new")
    assert killed.wait() == -9
    assert names_in(tmp_path / "kept.zip") == there
    assert add(tmp_path, "", "new").wait() == 0
    assert names_in(tmp_path / "kept.zip") == sorted([*there, "kept/new/result.json"])


def test_programs_that_add_at_the_same_time_lose_nothing(packed, tmp_path):
    (tmp_path / "file").write_text("{}")
    names = [[f"{program}-{number}" for number in range(20)] for program in "ab"]
    programs = [add(tmp_path, "", *some) for some in names]
    assert [program.wait() for program in programs] == [0, 0]
    assert {f"kept/{name}/result.json" for some in names for name in some} < set(names_in(tmp_path / "kept.zip"))


def test_a_damaged_archive_is_named(packed, tmp_path):
    path = tmp_path / "kept.zip"
    whole = path.read_bytes()
    at = whole.index(b"result.json") + 60
    path.write_bytes(whole[:at] + b"\0\0\0\0" + whole[at + 4 :])
    with pytest.raises(UserError, match=r"kept\.zip is damaged at "):
        [runs.load(run.folder) for run in packed]
    path.write_bytes(whole[:-30])
    with pytest.raises(UserError, match=r"kept\.zip cannot be read: "):
        runs.load(packed[0].folder)


@pytest.mark.parametrize(("field", "value", "words"), [(6, 1, "is encrypted"), (8, 9, "method is not supported")])
def test_an_archive_that_python_cannot_unpack_is_named(packed, tmp_path, field, value, words):
    """Windows compresses large files by method 9, Deflate64."""
    path = tmp_path / "kept.zip"
    content = bytearray(path.read_bytes())
    for header, place in ((b"PK\3\4", field), (b"PK\1\2", field + 2)):  # of each file, and in the table at the end
        for found in re.finditer(header, bytes(content)):
            content[found.start() + place] = value
    path.write_bytes(content)
    with pytest.raises(UserError, match=rf"kept\.zip must be unpacked first: .*{words}"):
        runs.load(packed[0].folder)


def test_pictures_are_read_from_an_archive(tmp_path):
    """The archive also holds the runs that the pictures show."""
    run = launch.Job("run", "train.py", 1, ASKED)
    picture = measurement.of_landscape("here", "contour", 0, (run,), 1)
    for file in ("run/result.json", "here-contour-seed0/contour.jsonl"):
        (tmp_path / "made" / file).parent.mkdir(parents=True)
        (tmp_path / "made" / file).write_text('{"setup": {"samples": 7}}\n')
        keeping.put(tmp_path / "keep.zip", {file: tmp_path / "made" / file})
    place = launch.Workspace(tmp_path / "runs", ("mpirun",), keep=tmp_path / "keep")
    found = picture.found(place)
    assert found == tmp_path / "keep/here-contour-seed0"
    assert picture.load(found, place) == points.Points("contour", {"samples": 7}, [])
