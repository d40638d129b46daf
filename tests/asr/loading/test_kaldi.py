"""The preparation of Kaldi archives gives the expected frames. The tests write the archives with kaldiio."""

from __future__ import annotations

import gzip
import json
import sys
from pathlib import Path

import kaldiio
import numpy as np
import pytest
from support.speech import NFC, NFD, write

from benchmarks.asr import prepare
from benchmarks.asr.loading.kaldi import Stream, Table, spliced
from benchmarks.asr.loading.prepared import Prepared, SubSequences
from horovod_dpsgd.errors import DataError, RecipeError

SPEAKERS = {"a1": "a", "a2": "a", "b1": "b"}
LENGTHS = {"a1": 31, "a2": 12, "b1": 47}


class MadePart:
    """Writes the folder of a part, and holds the arrays in its archives by utterance or speaker."""

    def __init__(self, folder: Path, seed: int = 0) -> None:
        numbers = np.random.default_rng(seed)
        self.folder = folder
        folder.mkdir(parents=True)
        self.fmllr = {u: numbers.standard_normal((t, 3), np.float32) for u, t in LENGTHS.items()}
        self.mel = {u: 5 + 2 * numbers.standard_normal((t, 2), np.float32) for u, t in LENGTHS.items()}
        self.pdfs = {u: numbers.integers(0, 9, t).astype(np.int32) for u, t in LENGTHS.items()}
        self.by_speaker = {s: numbers.standard_normal(4).astype(np.float32) for s in "ab"}
        self.online = {u: numbers.standard_normal((-(-t // 10), 4), np.float32) for u, t in LENGTHS.items()}
        self.statistics = {s: self._statistics(s) for s in "ab"}
        (folder / "utt2spk").write_text("".join(f"{u} {s}\n" for u, s in SPEAKERS.items()))
        self.write()

    def _statistics(self, speaker: str) -> np.ndarray:
        """The statistics of compute-cmvn-stats: sums and their count, and sums of squares."""
        frames = np.concatenate([self.mel[u] for u, s in SPEAKERS.items() if s == speaker]).astype(np.float64)
        return np.stack([[*frames.sum(0), len(frames)], [*np.square(frames).sum(0), 0]])

    def write(self) -> None:
        for name in ("fmllr", "mel", "by_speaker", "online", "statistics", "pdfs"):
            path = self.folder / name
            kaldiio.save_ark(f"{path}.ark", getattr(self, name), scp=f"{path}.scp")

    def pdfs_of(self, names: str) -> np.ndarray:
        return np.concatenate([self.pdfs[name] for name in names.split()])


def run(tmp_path: Path, monkeypatch, *words: str) -> Path:
    """Runs `prepare.py kaldi` in this process."""
    output = tmp_path / "prepared"
    fixed = ["--train", tmp_path / "train", "--heldout", tmp_path / "dev", "--output", output]
    defaults = [] if "--alignments" in words else ["--alignments", "pdfs.ark"]
    monkeypatch.setattr(sys, "argv", ["prepare.py", "kaldi", *map(str, fixed), *defaults, *words])
    prepare.main()
    return output


def frames(output: Path, part: str = "train") -> np.ndarray:
    """All frames of a part in one array."""
    subs = SubSequences(getattr(Prepared(output), part), 1)
    return subs.take(np.arange(len(subs)))[0][:, 0]


def states(output: Path, part: str = "train") -> np.ndarray:
    subs = SubSequences(getattr(Prepared(output), part), 1)
    return subs.take(np.arange(len(subs)))[1][:, 0]


@pytest.fixture
def made(tmp_path) -> MadePart:
    MadePart(tmp_path / "dev", 1)
    return MadePart(tmp_path / "train")


ORDER = "a1 a2 b1"


def joined(by_utterance: dict[str, np.ndarray]) -> np.ndarray:
    return np.concatenate([by_utterance[name] for name in ORDER.split()])


def test_streams_are_joined_frame_by_frame_with_the_speaker_s_i_vector(tmp_path, made, monkeypatch, capsys):
    output = run(
        tmp_path, monkeypatch, "--stream", "fmllr:fmllr.scp", "--stream", "mel:mel.scp", "--ivectors", "by_speaker.scp"
    )
    ivectors = {u: np.tile(made.by_speaker[s], (LENGTHS[u], 1)) for u, s in SPEAKERS.items()}
    np.testing.assert_array_equal(
        frames(output), np.concatenate([joined(made.fmllr), joined(made.mel), joined(ivectors)], 1)
    )
    np.testing.assert_array_equal(states(output), made.pdfs_of(ORDER))
    manifest = json.loads((output / "manifest.json").read_text())
    assert manifest["streams"] == {"fmllr": 3, "mel": 2, "ivector": 4}
    assert (manifest["states"], manifest["silence"]) == (9, None)
    assert "train: 3 utterances of 2 speakers" in capsys.readouterr().out


def test_online_i_vectors_last_ten_frames(tmp_path, made, monkeypatch):
    output = run(tmp_path, monkeypatch, "--stream", "mel:mel.scp", "--ivectors", "online.scp")
    expected = {u: [made.online[u][t // 10] for t in range(LENGTHS[u])] for u in SPEAKERS}
    np.testing.assert_array_equal(frames(output)[:, 2:], joined(expected))


def test_mean_and_variance_of_a_speaker_become_0_and_1(tmp_path, made, monkeypatch):
    output = run(tmp_path, monkeypatch, "--stream", "mel:mel.scp:cmvn=statistics.scp:variance")
    of_a = frames(output)[: LENGTHS["a1"] + LENGTHS["a2"]]
    np.testing.assert_allclose(of_a.mean(0), 0, atol=1e-5)
    np.testing.assert_allclose(of_a.std(0), 1, rtol=1e-4)


def test_mean_alone_is_subtracted_where_variance_is_not_asked_for(tmp_path, made, monkeypatch):
    output = run(tmp_path, monkeypatch, "--stream", "mel:mel.scp:cmvn=statistics.scp")
    mean = np.concatenate([made.mel["a1"], made.mel["a2"]]).mean(0)
    np.testing.assert_allclose(frames(output)[:31], made.mel["a1"] - mean, atol=1e-5)


def test_frames_are_spliced_with_the_ends_repeated():
    given = np.arange(8.0).reshape(4, 2)
    padded = np.concatenate([given[:1], given, given[-1:]])
    np.testing.assert_array_equal(spliced(given, 1), np.concatenate([padded[:-2], padded[1:-1], padded[2:]], 1))
    np.testing.assert_array_equal(spliced(given, 0), given)


def test_deltas_are_regression_slopes():
    """For a line, Kaldi's add-deltas formula, sum of n (x[t+n] - x[t-n]) / 2 sum of n^2, gives the slope."""
    line = np.arange(20.0)[:, None] * [0.5, -2]
    found = Stream("x", "f", deltas=True).processed(line, None)
    assert found.shape == (20, 6)
    np.testing.assert_allclose(found[:, :2], line)
    np.testing.assert_allclose(found[4:-4, 2:], np.tile([0.5, -2, 0, 0], (12, 1)), atol=1e-6)


@pytest.mark.parametrize("alignments", ["pdfs.scp", "pdf.*.ark"])
def test_alignments_come_as_scp_or_in_several_archives(tmp_path, made, monkeypatch, alignments):
    for part in (made.folder, tmp_path / "dev"):
        pdfs = dict(kaldiio.load_ark(str(part / "pdfs.ark")))
        for number, names in enumerate((["a1", "a2"], ["b1"])):
            kaldiio.save_ark(str(part / f"pdf.{number}.ark"), {name: pdfs[name] for name in names})
    output = run(tmp_path, monkeypatch, "--stream", "mel:mel.scp", "--alignments", alignments)
    np.testing.assert_array_equal(states(output), made.pdfs_of(ORDER))
    with pytest.raises(SystemExit):  # the pattern matches each utterance in two archives
        run(tmp_path, monkeypatch, "--stream", "mel:mel.scp", "--alignments", "pdf*.ark")


@pytest.mark.parametrize("form", ["{} {}\n", "\ufeff{}\t{}\r\n"])
def test_alignments_may_be_text(tmp_path, made, monkeypatch, form):
    lines = (form.format(name, " ".join(map(str, pdfs))) for name, pdfs in made.pdfs.items())
    (made.folder / "pdfs.ark").write_text("".join(lines), encoding="utf-8", newline="")
    output = run(tmp_path, monkeypatch, "--stream", "mel:mel.scp")
    np.testing.assert_array_equal(states(output), made.pdfs_of(ORDER))


def test_who_cannot_be_used_is_counted_and_named(tmp_path, made, monkeypatch, capsys):
    made.fmllr["a1"] = made.fmllr["a1"][:-1]
    del made.pdfs["a2"], made.mel["b1"]
    for name in ("c1", "c2"):
        made.fmllr[name], made.mel[name] = np.zeros((5, 3), np.float32), np.zeros((5, 2), np.float32)
        made.pdfs[name] = np.array([1, 1, 1, 1, 8], np.int32)
    made.write()
    with (made.folder / "utt2spk").open("a") as file:
        file.write("c1 c\n")
    output = run(tmp_path, monkeypatch, "--stream", "fmllr:fmllr.scp", "--stream", "mel:mel.scp")
    rows = [line.split("\t") for line in (output / "train" / "skipped.tsv").read_text().splitlines()]
    assert sorted(rows) == [
        ["a1", "another number of frames in fmllr than in the alignment"],
        ["a2", "no alignment"],
        ["b1", "no features in mel"],
        ["c2", "no speaker in utt2spk"],
    ]
    assert "left out, 4: " in capsys.readouterr().out
    np.testing.assert_array_equal(states(output), [1, 1, 1, 1, 8])


def test_states_and_silence_can_be_told(tmp_path, made, monkeypatch):
    output = run(tmp_path, monkeypatch, "--stream", "m:mel.scp", "--states", "12", "--silence-states", "0,1")
    prepared = Prepared(output)
    assert (prepared.manifest.states, prepared.manifest.silence) == (12, [0, 1])
    assert prepared.counts("train").tolist() == np.bincount(made.pdfs_of(ORDER), minlength=12).tolist()


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--stream", "mel:none.scp"], "none.scp cannot be read: No such file"),
        (["--stream", "mel:mel.ark"], "mel.ark is an archive: give the .scp file"),
        (["--stream", "mel:mel.scp", "--alignments", "none.ark"], "none.ark does not exist"),
        (["--stream", "mel:mel.scp", "--alignments", "x*.ark"], "holds no x*.ark"),
        (["--stream", "mel:mel.scp", "--alignments", "mel.ark"], "a1 is not a sequence of pdf-ids; ali-to-pdf"),
        (["--stream", "mel:mel.scp:delta"], "unknown 'delta'; known: cmvn=FILE, variance, deltas, splice=N"),
        (["--stream", "mel"], "NAME:FILE[:OPTION...] is expected"),
        (["--stream", "mel:mel.scp:variance"], "variance needs cmvn=FILE"),
        (["--stream", "m:mel.scp", "--stream", "m:mel.scp"], "every stream needs a unique name"),
        (["--stream", "mel:mel.scp", "--ivectors", "online.scp:x"], "FILE or FILE:PERIOD is expected"),
        (["--stream", "mel:mel.scp", "--silence-states", "a"], "--silence-states a: pdf-ids separated by commas"),
        (["--stream", "mel:mel.scp", "--silence-states", "0,-1"], "--silence-states 0,-1: pdf-ids separated by commas"),
        (["--stream", "mel:mel.scp", "--silence-states", "0,99"], "silence states 0, 99: there are only states 0 to"),
        (["--stream", "mel:mel.scp", "--states", "5"], "occurs, but there should be 5"),
        (["--strem", "mel"], "unrecognized arguments: --strem mel"),
    ],
)
def test_what_is_wrong_is_one_line(tmp_path, made, monkeypatch, capsys, words, complaint):
    with pytest.raises(SystemExit) as ended:
        run(tmp_path, monkeypatch, *words)
    lines = [line for line in capsys.readouterr().err.splitlines() if line.startswith("prepare.py: error: ")]
    assert ended.value.code == 2
    assert len(lines) == 1
    assert complaint in lines[0]


def test_where_no_utterance_can_be_used_the_reason_is_given(tmp_path, made, monkeypatch, capsys):
    (made.folder / "utt2spk").write_text("a a1 a2\nb b1\n")  # spk2utt
    with pytest.raises(SystemExit):
        run(tmp_path, monkeypatch, "--stream", "mel:mel.scp")
    assert "train can be used: a1 has no speaker in utt2spk" in capsys.readouterr().err


def test_a_missing_held_out_table_is_reported_before_anything_is_written(tmp_path, made, monkeypatch, capsys):
    (tmp_path / "dev" / "utt2spk").unlink()
    with pytest.raises(SystemExit):
        run(tmp_path, monkeypatch, "--stream", "mel:mel.scp")
    assert "dev/utt2spk" in capsys.readouterr().err
    assert not (tmp_path / "prepared").exists()


def test_a_damaged_archive_is_one_line(tmp_path, made, monkeypatch, capsys):
    ark = made.folder / "mel.ark"
    ark.write_bytes(ark.read_bytes()[:40])
    with pytest.raises(SystemExit):
        run(tmp_path, monkeypatch, "--stream", "mel:mel.scp")
    assert "mel.scp is damaged or unreadable at a1" in capsys.readouterr().err


def test_a_stream_is_read_from_its_words():
    expected = Stream("m", "f.scp", cmvn="c.scp", variance=True, deltas=True, splice=2)
    assert Stream.of("m:f.scp:cmvn=c.scp:variance:deltas:splice=2") == expected
    with pytest.raises(RecipeError):
        Stream.of("m:f.scp:splice=x")


# ---- Kaldi's archives ----


@pytest.mark.parametrize("kind", ["binary", "text"])
def test_alignments_may_be_compressed(tmp_path, monkeypatch, kind):
    """Archives are found relative to the working directory and relative to their table."""
    for part, name in (("train", NFC), ("dev", NFD)):
        folder = tmp_path / "data" / part
        folder.mkdir(parents=True)
        kaldiio.save_ark(str(folder / "feats.ark"), {name: np.full((6, 2), len(part), np.float32)})
        beside = "feats.ark" if part == "dev" else f"data/{part}/feats.ark"
        write(folder / "feats.scp", f"{NFC} {beside}:{len(name.encode()) + 1}\n")
        write(folder / "utt2spk", f"{NFD} ann\n")
        kaldiio.save_ark(str(folder / "pdf"), {name: np.array([0, 0, 3, 3, 1, 1], np.int32)}, text=kind == "text")
        write(folder / "pdf.1.gz", gzip.compress((folder / "pdf").read_bytes()))
    monkeypatch.chdir(tmp_path)
    words = ["--train", "data/train", "--heldout", "data/dev", "--output", "out", "--alignments", "pdf.*.gz"]
    monkeypatch.setattr(sys, "argv", ["prepare.py", "kaldi", *words])
    prepare.main()
    assert Prepared(Path("out")).counts("heldout").tolist() == [2, 2, 0, 2]


def test_an_archive_that_ends_early_costs_its_last_utterances_alone(tmp_path, monkeypatch, capsys):
    for seed, part in enumerate(("train", "dev")):
        folder = tmp_path / part
        folder.mkdir()
        frames = {name: np.full((6, 2), seed + number, np.float32) for number, name in enumerate("abc")}
        kaldiio.save_ark(str(folder / "feats.ark"), frames, scp=str(folder / "feats.scp"))
        kaldiio.save_ark(str(folder / "pdf.ark"), {name: np.arange(6, dtype=np.int32) for name in frames})
        write(folder / "utt2spk", "a ann\nb bob\nc cat\n")
    archive = tmp_path / "train" / "feats.ark"
    archive.write_bytes(archive.read_bytes()[:-9])
    words = [f"--{key}={tmp_path / name}" for key, name in (("train", "train"), ("heldout", "dev"), ("output", "out"))]
    monkeypatch.setattr(sys, "argv", ["prepare.py", "kaldi", *words])
    prepare.main()
    assert "left out, 1: 1 features that cannot be read" in capsys.readouterr().out
    assert (tmp_path / "out/train/skipped.tsv").read_text().startswith("c\tfeatures that cannot be read: ")


def test_an_entry_may_name_rows_or_a_known_program(tmp_path):
    kaldiio.save_ark(str(tmp_path / "x.ark"), {"a": np.arange(8, dtype=np.float32).reshape(4, 2)})
    table = Table(write(tmp_path / "x.scp", f"a x.ark:2[1:2]\nb tail -c +3 {tmp_path}/x.ark |\n"))
    assert table["a"].tolist() == table["b"][1:3].tolist() == [[2, 3], [4, 5]]


@pytest.mark.parametrize("table", ["mel", "statistics", "by_speaker", "pdfs"])
@pytest.mark.parametrize("entry", ["cat x; touch made |", "| touch made", "copy-feats 'ark:touch made |' - |"])
def test_no_table_gets_a_shell(tmp_path, made, monkeypatch, capsys, table, entry):
    monkeypatch.chdir(tmp_path)
    write(made.folder / f"{table}.scp", f"a1 {entry}\n")
    options = "--stream=mel:mel.scp:cmvn=statistics.scp", "--ivectors=by_speaker.scp", "--alignments", "pdfs.scp"
    with pytest.raises(SystemExit):
        run(tmp_path, monkeypatch, *options)
    line = capsys.readouterr().err.splitlines()[-1]
    assert f"{table}.scp, entry a1: " in line and "not run here" in line and "copy-feats scp:" in line
    assert not (tmp_path / "made").exists()


def test_a_pickle_is_not_loaded(tmp_path):
    kaldiio.save_ark(f"{tmp_path}/x.ark", {"a": np.zeros(2)}, scp=f"{tmp_path}/x.scp", write_function="pickle")
    with pytest.raises(DataError, match="a pickle can run any program"):
        Table(tmp_path / "x.scp")["a"]
