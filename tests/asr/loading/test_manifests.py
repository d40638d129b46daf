"""Speech in manifests and beside its transcripts, and the choice of the held-out speakers."""

import json
import zlib
from pathlib import Path

import pyarrow.parquet
import pytest
from conftest import error_line

from benchmarks.asr import prepare
from benchmarks.asr.loading import audio, corpora
from benchmarks.asr.loading.commands import Excerpt
from benchmarks.asr.loading.writing import PartWriter
from benchmarks.common.migrate import ManifestsOf13
from horovod_dpsgd.errors import DataError

pytestmark = pytest.mark.usefixtures("cache")
VOICE = "client_id\tpath\tsentence\n"


def write(root: Path, files: dict[str, str], recordings: str = "") -> Path:
    for name, text in (files | {name: Path(name).stem for name in recordings.split()}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def contents(utterances) -> list[tuple[str, str]]:
    return [(spoken.audio.read_text(), " ".join(spoken.words)) for spoken in utterances]


def read_all(data: Path, columns=None):
    return corpora.find(data, data, None, columns)["train"]


def speakers(root: Path, sizes: dict[str, int]) -> Path:
    pairs = "".join(f"{speaker}-{n} {speaker}\n" for speaker, size in sizes.items() for n in range(size))
    return write(root, {"text": pairs, "utt2spk": pairs})


@pytest.mark.parametrize(
    ("files", "recordings"),
    [
        (
            {
                "en/train.tsv": f"{VOICE}x\ta.mp3\tGo\n", "en/dev.tsv": f"{VOICE}y\tb.mp3\tStop\n",
                "en/test.tsv": f"{VOICE}z\tc.mp3\tNo\n", "en/validated.tsv": f"{VOICE}z\tc.mp3\tNo\n",
            },
            "en/clips/a.mp3 en/clips/b.mp3 en/clips/c.mp3",
        ),
        (
            {
                "train_manifest.json": '{"audio_filepath": "/gone/wav/a.wav", "text": "go"}',
                "val_manifest.json": '{"audio_filepath": "wav/b.wav", "text": "stop"}',
            },
            "wav/a.wav wav/b.wav",
        ),
        ({"all.csv": "\ufeffFile Name;Transcript;Split\r\nw\\a;Go;Train\r\nw\\b;Stop;VAL\r\n"}, "w/a.wav w/b.wav"),
        ({"Train/a.txt": "Go\n", "Dev/b.lab": "Stop"}, "Train/a.wav Dev/b.WAV Test/c.wav"),
        ({"train/text": "a GO", "test/text": "b STOP"}, "train/a.wav test/b.wav"),
    ],
)  # fmt: skip
def test_a_corpus_has_its_own_splits(tmp_path, files, recordings):
    parts = corpora.find(write(tmp_path, files, recordings), None, None)
    assert (contents(parts["train"]), contents(parts["heldout"])) == ([("a", "go")], [("b", "stop")])


def test_one_split_of_parquet_files_is_read_without_a_training_split(tmp_path):
    (data := tmp_path / "data").mkdir()
    rows = [{"audio": {"bytes": b"sound", "path": "../../a.wav"}, "file": "/gone/a.wav", "text": "GO", "speaker_id": 7}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), data / "validation-00000-of-00001.parquet")
    assert "has no train split" in error_line(DataError, corpora.find, data, None, None)
    (spoken,) = corpora.find(write(tmp_path / "other", {"text": "b STOP"}, "b.wav"), data, None)["heldout"]
    assert (spoken.name, spoken.speaker, *contents([spoken])) == ("a.wav", "7", ("sound", "go"))


def test_a_transcript_in_bytes_must_be_utf_8(tmp_path):
    table = tmp_path / "train.parquet"
    rows = [{"audio": {"bytes": b"sound", "path": "a.wav"}, "text": "café".encode(), "speaker_id": b"\xff"}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), table)
    assert [(spoken.text, spoken.speaker) for spoken in read_all(table)] == [("café", "\\xff")]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([rows[0] | {"text": b"caf\xe9"}]), table)
    assert "row 1: b'caf\\xe9' is not UTF-8 text" in error_line(DataError, read_all, table)


def test_offsets_select_parts_of_a_recording(tmp_path):
    rows = [{"text": "go", "duration": 1.5}, {"text": "stop", "offset": "2,5", "duration": 1}]
    lines = "\n".join(json.dumps({"audio_filepath": "a.wav"} | row) for row in rows)
    found = read_all(write(tmp_path, {"m.json": lines}, "a.wav"))
    assert [spoken.excerpt for spoken in found] == [Excerpt(end=1.5), Excerpt(begin=2.5, end=3.5)]
    assert "two transcripts for a.wav" in error_line(DataError, read_all, tmp_path, {"offset": ""})


def test_of_two_spellings_in_a_table_without_a_header_that_without_digits_is_read(tmp_path):
    write(tmp_path, {"metadata.csv": 'a|"Go to gate 2|"Go to gate two\nb|Stop, now|Stop, now\n'}, "w/a.wav w/b.wav")
    assert contents(read_all(tmp_path)) == [("a", '"go to gate two'), ("b", "stop, now")]
    write(tmp_path, {"metadata.csv": "a|Ann|Go\nb|Ben|Stop\n"})
    assert "--text-column NUMBER" in error_line(DataError, read_all, tmp_path)
    assert contents(read_all(tmp_path, {"text": "3"})) == [("a", "go"), ("b", "stop")]


def test_an_unusual_column_is_named_by_an_option(tmp_path):
    write(tmp_path, {"list.csv": "path,said\na.wav,Go\n"}, "a.wav")
    assert "--text-column" in error_line(DataError, read_all, tmp_path)
    assert contents(read_all(tmp_path, {"text": "said"})) == [("a", "go")]


@pytest.mark.parametrize("prefix", ["spk", "s", "speaker_", ""])
def test_a_tenth_of_twenty_speakers_is_two(tmp_path, prefix):
    parts = corpora.find(speakers(tmp_path, {f"{prefix}{n}": 3 for n in range(20)}), None, None)
    assert (len(parts["heldout"]), len({spoken.speaker for spoken in parts["heldout"]})) == (6, 2)


@pytest.mark.parametrize("talkative", range(10))
def test_a_speaker_with_most_utterances_stays_in_training(tmp_path, talkative):
    sizes = {f"s{n}": 50 if n == talkative else 5 for n in range(10)}
    assert len(corpora.find(speakers(tmp_path, sizes), None, None)["heldout"]) == 5


def test_a_single_speaker_is_split_by_utterance(tmp_path):
    assert len(corpora.find(speakers(tmp_path, {"me": 30}), None, 0.2)["heldout"]) == 6


def test_an_interrupted_preparation_keeps_the_split_of_earlier_versions(tmp_path, monkeypatch):
    data = speakers(tmp_path / "data", {f"s{n}": 1 for n in range(21)})
    write(data, {}, " ".join(f"s{n}-0.wav" for n in range(21)))
    begun = {"train": [], "heldout": []}
    for spoken in corpora.read(data):
        begun["heldout" if zlib.crc32(spoken.speaker.encode()) < 0.3 * 2**32 else "train"].append(spoken)
    assert begun != corpora.find(data, None, 0.3)
    audio._check_same(tmp_path / "out/pieces", begun, audio.Settings())
    monkeypatch.setattr(audio, "prepare", lambda _output, parts, *_: parts)
    words = f"audio --train {data} --heldout-fraction 0.3 --output {tmp_path}/out".split()
    assert prepare.from_audio(prepare.parser().parse_args(words)) == begun


def test_an_interrupted_preparation_keeps_the_tables_that_its_release_chose(tmp_path, monkeypatch):
    tables = {"train.csv": "file,text\na.wav,go\nb.wav,stop\n", "dev.csv": "file,text,phones\nc.wav,no,N OW\n"}
    data = write(tmp_path / "data", tables, "a.wav b.wav c.wav")
    begun = corpora.find(data, None, None, manifests_class=ManifestsOf13)
    assert begun != corpora.find(data, None, None)
    audio._check_same(tmp_path / "out/pieces", begun, audio.Settings())
    monkeypatch.setattr(audio, "prepare", lambda _output, parts, *_: parts)
    assert (
        prepare.from_audio(prepare.parser().parse_args(f"audio --train {data} --output {tmp_path}/out".split()))
        == begun
    )


def test_a_skipped_name_is_no_formula(tmp_path):
    writer = PartWriter(tmp_path, 1, "float32")
    for name in ("=1+1", "@a", "a-b"):
        writer.skip(name, "no audio")
    writer.finish(1)
    assert (tmp_path / "skipped.tsv").read_text() == "'=1+1\tno audio\n'@a\tno audio\na-b\tno audio\n"


def test_a_column_of_patients_stands_for_the_speakers(tmp_path):
    rows = "".join(f"{number}.wav,word {number},p{number % 10}\n" for number in range(60))
    data = write(tmp_path, {"metadata.csv": f"file,text,patient_id\n{rows}"}, " ".join(f"{n}.wav" for n in range(60)))

    def held_out_patients(**keys):
        heldout = corpora.find(data, None, None, **keys)["heldout"]
        return len({int(spoken.words[1]) % 10 for spoken in heldout})

    assert held_out_patients() == 1
    assert held_out_patients(columns={"speaker": ""}) == held_out_patients(finds_speakers=False) > 1
