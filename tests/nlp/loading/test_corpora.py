"""Texts are found in every layout, and what is missing or damaged is an error of one line."""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from conftest import error_line
from support.sample_text import lines, lines_in, task, write

from benchmarks.common.loading.tables import arrow_rows, json_rows
from benchmarks.nlp.loading import corpora
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.errors import DataError, UserError

pytest.importorskip("tokenizers")
pytestmark = pytest.mark.usefixtures("cache")
TRY_LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


@pytest.mark.parametrize(
    ("name", "inside", "pattern", "names"),
    [
        ("text", "", "{}.txt", {}),
        ("text", "", "wiki.{}.tokens", {}),
        ("text", "", "wiki.{}.raw", {}),
        ("text", "", "{}.txt", {"valid": "validation"}),
        ("text", "", "{}.txt", {"valid": "val"}),
        ("text", "", "{}.txt", {"valid": "dev"}),
        ("novels", "novels", "{}.txt", {}),
        ("novels", "", "{}.txt", {}),
        ("wikitext103", "wikitext-103", "wiki.{}.tokens", {}),
        ("wikitext103", "wikitext-103-raw", "wiki.{}.raw", {}),
    ],
)
@pytest.mark.parametrize("part", ["valid", "test"])
def test_every_layout_is_found(tmp_path, name, inside, pattern, names, part):
    write(tmp_path / "data" / inside, pattern, **names)
    found = corpora.find(name, tmp_path / "data", part, may_fetch=False)
    assert lines_in(found.train) == lines("train")
    assert lines_in(found.heldout) == lines(part)
    assert found.title == {"text": "data", "novels": "novels", "wikitext103": "WikiText-103"}[name]


def test_a_text_may_be_several_files_in_a_folder(tmp_path):
    for part in ("train", "valid"):
        (tmp_path / part).mkdir()
        (tmp_path / part / "._1.txt").write_bytes(b"\0\5\x16\7")
        for number, line in enumerate(lines(part)):
            (tmp_path / part / f"{number:03}.txt").write_text(f"{line}\n")
    found = corpora.find("text", tmp_path, "valid", may_fetch=False)
    assert [lines_in(text) for text in (found.train, found.heldout)] == [lines("train"), lines("valid")]


def test_a_text_may_be_compressed(tmp_path):
    for part in ("train", "valid"):
        content = "".join(f"{line}\n" for line in lines(part))
        (tmp_path / f"{part}.txt.gz").write_bytes(gzip.compress(content.encode()))
    assert lines_in(corpora.find("text", tmp_path, "valid", may_fetch=False).train) == lines("train")


def test_parquet_files_give_the_same_lines(tmp_path):
    """A row may hold several lines, and may end with a line end. An empty line may be an empty row or a null."""
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    rows = [f" {line} \n" if line else "" for line in lines("train")]
    rows[rows.index("")] = None
    for number, some in enumerate((rows[:100], rows[100:])):
        parquet.write_table(pyarrow.table({"text": some}), tmp_path / f"train-0000{number}-of-2.parquet")
    parquet.write_table(pyarrow.table({"text": ["\n".join(lines("valid")) + "\n"]}), tmp_path / "validation.parquet")
    found = corpora.find("text", tmp_path, "valid", may_fetch=False)
    assert found.train.reader is arrow_rows and len(found.train.paths) == 2
    assert lines_in(found.train) == lines("train")
    assert lines_in(found.heldout) == lines("valid")


@pytest.mark.parametrize("kind", ["string", "large_string", "binary", "dictionary"])
@pytest.mark.parametrize("place", ["train-00000.parquet", "data/train-00000.parquet", "data/train/0000.parquet"])
def test_a_text_is_the_same_from_parquet_as_from_a_text_file(tmp_path, kind, place):
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    rows = ["\ufeffone\r\n", "  two", "three\rfour\x0c\u2028five", "", "six\n"]
    strings = pyarrow.array(rows)
    kinds = {"dictionary": pyarrow.dictionary(pyarrow.int32(), pyarrow.string())}
    column = strings.cast(kinds.get(kind) or getattr(pyarrow, kind)())
    path = tmp_path / place
    path.parent.mkdir(parents=True, exist_ok=True)
    parquet.write_table(pyarrow.table({"text": column, "id": range(5)}), path)
    (path.parent / path.name.replace("train", "valid")).write_bytes(path.read_bytes())
    if "train/" in place:
        (tmp_path / "data/validation").mkdir()
        (tmp_path / "data/validation/0000.parquet").write_bytes(path.read_bytes())
    plain = tmp_path / "same.txt"
    plain.write_bytes("\r\n".join(row.removesuffix("\n").removesuffix("\r") for row in rows).encode())
    found = corpora.find("text", tmp_path, "valid", may_fetch=False)
    expected = ["one", "  two", "three", "four\x0c\u2028five", "", "six"]
    assert lines_in(found.train) == lines_in(found.heldout) == lines_in(Text((plain,))) == expected


@pytest.mark.parametrize("place", ["train.jsonl", "train-01.jsonl.gz", "train/01.jsonl"])
def test_a_text_may_be_in_json_lines(tmp_path, place):
    rows = ["one\r\n", "  two", "three\nfo\u00fcr", None, "half \ud83d", "six\n"]
    objects = [json.dumps({"meta": {"text": "other"}, "text": row}) for row in rows]
    for part in ("train", "valid"):
        path = tmp_path / place.replace("train", part)
        path.parent.mkdir(exist_ok=True)
        content = "\n\n".join(objects).encode()
        path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    found = corpora.find("text", tmp_path, "valid", may_fetch=False)
    expected = ["one", "  two", "three", "fo\u00fcr", "", "half ?", "six"]
    assert lines_in(found.train) == lines_in(found.heldout) == expected


def found_lines(folder: Path, heldout: str = "valid") -> tuple[list[str], list[str], str]:
    """Both parts, and what is said about them."""
    found = corpora.find("text", folder, heldout, may_fetch=False)
    return lines_in(found.train), lines_in(found.heldout), found.title


def write_files(folder: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    return folder


def test_lists_of_addresses_and_files_about_a_text_are_no_part_of_it(tmp_path, capsys):
    """IMDB has its reviews in folders in train/, and beside them the address of the page of each."""
    addresses = "http://www.imdb.com/title/tt0453418/usercomments\n" * 5
    reviews = {f"{part}/{label}/0_{mark}.txt": f"{part} {label}" for part in ("train", "test") for label, mark in
               (("neg", 2), ("pos", 9))}  # fmt: skip
    beside = {"README.txt": "About it\n", "urls_neg.txt": addresses, "files.txt": "neg/0_2.txt 1\npos/0_9.txt 1\n"}
    files = reviews | {f"{part}/{name}": content for part in ("train", "test") for name, content in beside.items()}
    write_files(tmp_path / "aclImdb", {**files, "README": "About it", "imdb.vocab": "the"})
    for folder in (tmp_path, tmp_path / "aclImdb"):
        assert found_lines(folder, "test")[:2] == (["train neg", "train pos"], ["test neg", "test pos"])
    corpora.find("text", tmp_path, "test", may_fetch=True)
    assert "left out README.txt, files.txt, urls_neg.txt, which are not part of the text" in capsys.readouterr().err
    words = error_line(DataError, corpora.find, "text", tmp_path, "valid", False)
    assert "holds no valid part" in words and "--set data_options.heldout=test" in words
    write_files(tmp_path / "urls", {"train.txt": addresses, "valid.txt": "one"})
    words = error_line(DataError, corpora.find, "text", tmp_path / "urls", "valid", False)
    assert "train.txt is a list of addresses, not a text to train on" in words


def test_a_text_with_addresses_in_it_is_a_text(tmp_path):
    content = "http://example.org\nis an address, and/or a name.\n"
    write_files(tmp_path, {"train/a.txt": content, "train/b.txt": "and/or\n", "valid.txt": content})
    assert found_lines(tmp_path)[0] == [*content.splitlines(), "and/or"]


@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
@pytest.mark.parametrize(
    "names",
    [
        ("train-00000-of-00001", "train-00000-of-00002", "train-00001-of-00002"),
        ("train-00000-of-00001", "train-00000-of-00001-2d5a1467fff1081b"),
        ("train/0-of-1", "train/0-of-2"),
        ("c4-train.00000-of-00001", "c4-train.00000-of-00002"),
    ],
)
def test_files_of_two_uploads_are_not_read_as_one_text(tmp_path, names, kind):
    write_files(tmp_path, {f"data/{name}.{kind}": '{"text": "one"}' for name in (*names, "valid")})
    words = error_line(DataError, corpora.find, "text", tmp_path, "valid", False)
    assert "holds the files of two uploads, each with all the data" in words
    assert all(Path(name).name in words for name in names[:2])


def test_a_file_that_was_downloaded_twice_is_read_once(tmp_path, capsys):
    one, two = '{"text": "one"}', '{"text": "two"}'
    files = {"train.jsonl": one, "train (1).jsonl": one, "train - Copy.jsonl": one, "train (2).jsonl": two}
    write_files(tmp_path, {**files, "valid.jsonl": two})
    found = corpora.find("text", tmp_path, "valid", may_fetch=True)
    assert lines_in(found.train) == ["two", "one"]
    assert "left out train (1).jsonl, train - Copy.jsonl, copies of others" in capsys.readouterr().err


@pytest.mark.parametrize(
    "name",
    [
        "ptb.{}.txt", "webtext.{}.jsonl", "Stories-{}.txt", "c4-{}.00000-of-00001.json.gz", "{}.json", "{}.ndjson",
        "{}-00000-of-00001.txt", "{}/part.JSON", "{}/en/part.jsonl",
    ],
)  # fmt: skip
def test_names_that_data_sets_have(tmp_path, name):
    for part in ("train", "valid"):
        path = tmp_path / name.format(part)
        path.parent.mkdir(parents=True, exist_ok=True)
        content = f"{part}\n" if name.endswith(".txt") else json.dumps({"text": part})
        path.write_bytes(gzip.compress(content.encode()) if path.suffix == ".gz" else content.encode())
    assert found_lines(tmp_path)[:2] == (["train"], ["valid"])


def test_of_several_texts_none_is_chosen(tmp_path):
    write_files(tmp_path, {name: "a" for name in ("ptb.train.txt", "ptb.char.train.txt", "ptb.valid.txt")})
    words = error_line(DataError, corpora.find, "text", tmp_path, "valid", False)
    assert "holds several texts (ptb.char.train.txt, ptb.train.txt)" in words
    for name in ("a", "b"):
        write_files(tmp_path / "both", {f"{name}/train.txt": name, f"{name}/valid.txt": name})
    words = error_line(DataError, corpora.find, "text", tmp_path / "both", "valid", False)
    assert "holds several texts: give the folder of one of them (a, b)" in words


def test_json_may_be_an_array(tmp_path):
    write_files(tmp_path, {"train.json": '\n[{"text": "a"},\n {"text": "b\\nc"}]', "valid.json": '[{"text": "a"}, {}]'})
    assert lines_in(Text((tmp_path / "train.json",), json_rows)) == ["a", "b", "c"]
    words = error_line(DataError, lambda: lines_in(Text((tmp_path / "valid.json",), json_rows)))
    assert "valid.json, object 2: the object has no column text" in words
    (tmp_path / "valid.json").write_text('[{"text": "a"},\n{"text": ')
    assert "valid.json, line 2: " in error_line(DataError, lines_in, Text((tmp_path / "valid.json",), json_rows))


@pytest.mark.parametrize("links", ["links", "links copied as text"])
def test_a_download_of_the_hub_is_found(tmp_path, links):
    """In its cache files are links to blobs, and an older snapshot may lie beside the current one."""
    cached = tmp_path / "hub" / "datasets--Salesforce--wikitext"
    write_files(cached, {"refs/main": "c0ffee", "blobs/1": '{"text": "one"}', "blobs/2": '{"text": "old"}'})
    for commit, blob in (("c0ffee", "1"), ("abad1dea", "2")):
        for name in ("wikitext-2-raw-v1/train.jsonl", "wikitext-2-raw-v1/validation.jsonl"):
            path = cached / "snapshots" / commit / name
            path.parent.mkdir(parents=True, exist_ok=True)
            target = f"../../../blobs/{blob}"
            path.symlink_to(target) if links == "links" else path.write_text(target)
    for folder in (tmp_path / "hub", cached, cached / "snapshots" / "c0ffee"):
        assert found_lines(folder)[:2] == (["one"], ["one"])
        assert found_lines(folder)[2].endswith("Salesforce/wikitext/wikitext-2-raw-v1")
    local = {f"{part}-00000-of-00001.jsonl": '{"text": "one"}' for part in ("train", "test")}
    write_files(tmp_path / "local", {f"wikitext-2-raw-v1/{name}": text for name, text in local.items()})
    write_files(tmp_path / "local", {".cache/huggingface/download/train.jsonl": "{}", "README.md": "# wikitext"})
    assert found_lines(tmp_path / "local", "test") == (["one"], ["one"], "local/wikitext-2-raw-v1")


@pytest.mark.parametrize("form", ["stream", "file"])
def test_a_data_set_may_be_as_datasets_saves_it(tmp_path, form):
    """`map` leaves files with the same rows beside those of `save_to_disk`, whose names are in state.json."""
    pyarrow = pytest.importorskip("pyarrow")
    for part in ("train", "validation"):
        table = pyarrow.table({"text": [part, None, "a\nb"], "id": range(3)})
        state = {"_data_files": [{"filename": "data-00000-of-00001.arrow"}], "_split": part}
        write_files(tmp_path, {f"{part}/state.json": json.dumps(state), f"{part}/dataset_info.json": "{}"})
        for name in ("data-00000-of-00001", "cache-5d41402abc4b2a76", "data-00000-of-00002"):
            path = str(tmp_path / part / f"{name}.arrow")
            with getattr(pyarrow.ipc, f"new_{form}")(path, table.schema) as writer:
                writer.write_table(table)
    (tmp_path / "dataset_dict.json").write_text('{"splits": ["train", "validation"]}')
    assert found_lines(tmp_path)[:2] == (["train", "", "a", "b"], ["validation", "", "a", "b"])
    (tmp_path / "train" / "data-00000-of-00001.arrow").write_bytes(b"\xff" * 50)
    words = error_line(DataError, found_lines, tmp_path)
    assert "data-00000-of-00001.arrow cannot be read: " in words


@pytest.mark.parametrize("line", ['{"content": "a"}', '{"text": ["a"]}', '"text"', "a"])
def test_json_lines_without_text_are_named(tmp_path, line):
    (tmp_path / "some.jsonl").write_text(f'{{"text": "a"}}\n{line}\n')
    words = error_line(DataError, lambda: lines_in(Text((tmp_path / "some.jsonl",), json_rows)))
    assert words.startswith(f"{tmp_path}/some.jsonl, line 2: ")


def test_parquet_files_that_hold_no_text_are_an_error_line(tmp_path):
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    path = tmp_path / "some.parquet"
    path.write_bytes(b"PAR1 and no more")
    assert f"{path} cannot be read: " in error_line(DataError, lambda: lines_in(Text((path,), arrow_rows)))
    for columns, words in (
        ({"label": [1, 2], "content": ["a", "b"]}, " has no column text, only label, content"),
        ({"text": [0, 2]}, ", row 1: 0 is not text"),
        ({"text": [[], ["a", "b"]]}, ", row 1: [] is not text"),
        ({"text": [b"one", b"caf\xe9"]}, " is not UTF-8 text in line 2"),
    ):
        parquet.write_table(pyarrow.table(columns), path)
        assert f"{path}{words}" in error_line(DataError, lambda: lines_in(Text((path,), arrow_rows)))


@pytest.mark.parametrize("checksum", ["", "-2d5a1467fff1081b"])
def test_parquet_files_that_are_missing_are_named(tmp_path, capsys, checksum):
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    for name in (f"train/0-of-00003{checksum}.parquet", f"train/1-of-00003{checksum}.parquet", "valid-0-of-1.parquet"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        parquet.write_table(pyarrow.table({"text": [name]}), tmp_path / name)
    (tmp_path / "train" / "._0-of-00003.parquet").write_bytes(b"left by macOS")
    found = corpora.find("text", tmp_path, "valid", may_fetch=True)
    assert lines_in(found.train) == [f"train/{number}-of-00003{checksum}.parquet" for number in range(2)]
    first = tmp_path / "train" / f"0-of-00003{checksum}.parquet"
    assert capsys.readouterr().err == f"warning: 2 of 3 files exist, and are used: {first}, ...\n"


def test_parquet_files_without_pyarrow_are_an_error_line(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    (tmp_path / "train.parquet").write_bytes(b"")
    words = error_line(UserError, lambda: lines_in(Text((tmp_path / "train.parquet",), arrow_rows)))
    assert "needs the pyarrow library: pip install pyarrow" in words


def test_wikitext_is_fetched_once_by_the_datasets_library(tmp_path, cache, monkeypatch):
    asked = []

    def load_dataset(name, version, split):
        asked.append((name, version, split))
        return {"text": [f" {line} \n" for line in lines({"validation": "valid"}.get(split, split))]}

    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=load_dataset))
    for may_fetch in (True, False, True):
        found = corpora.find("wikitext103", None, "valid", may_fetch)
        assert lines_in(found.heldout) == lines("valid")
    assert [split for *_, split in asked] == ["train", "validation", "test"]
    assert set(asked[0][:2]) == {"Salesforce/wikitext", "wikitext-103-v1"}


def test_nodes_that_share_a_cache_fetch_one_after_the_other(cache, monkeypatch):
    """A node must not overwrite a text that another node has already tokenized."""

    def load_dataset(*_, **__):
        (lock,) = cache.rglob(".lock")
        other_node = subprocess.run([sys.executable, "-c", TRY_LOCK, lock], capture_output=True, text=True)
        assert "BlockingIOError" in other_node.stderr or "PermissionError" in other_node.stderr
        return {"text": lines("valid")}

    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=load_dataset))
    assert corpora.find("wikitext103", None, "valid", may_fetch=True)


def test_what_cannot_be_fetched_is_said_in_one_line(monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets", None)
    assert "pip install datasets" in error_line(UserError, corpora.find, "wikitext103", None, "valid", True)

    def unreachable(*_, **__):
        raise ConnectionError("no\nnetwork")

    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=unreachable))
    words = error_line(DataError, corpora.find, "wikitext103", None, "valid", True)
    assert "cannot be downloaded (no network)" in words
    assert "needs --data-dir" in error_line(DataError, corpora.find, "wikitext103", None, "valid", False)


def test_a_text_keeps_its_indentation(tmp_path):
    (tmp_path / "train.txt").write_text("def f(x):\n    return x  \n\tpass\n = Title = \n \n  x \n")
    assert lines_in(Text((tmp_path / "train.txt",))) == [
        "def f(x):", "    return x", "\tpass", "= Title =", "", "  x"
    ]  # fmt: skip


def test_other_text_is_not_taken_for_wikitext(tmp_path):
    write(tmp_path, "wiki.{}.tokens")
    assert "is not WikiText-103: " in error_line(DataError, task, "wikitext103", tmp_path)


@pytest.mark.parametrize("name", ["text", "novels"])
def test_what_is_missing_is_said_in_one_line(text, tmp_path, name):
    assert f"task {name} needs --data-dir" in error_line(DataError, task, name, None)
    assert "does not exist" in error_line(DataError, task, name, tmp_path / "nowhere")
    (tmp_path / "empty").mkdir()
    assert "holds no text to train on" in error_line(DataError, task, name, tmp_path / "empty")
    (text / "valid.txt").unlink()
    assert "holds no valid part" in error_line(DataError, task, name, text)
    assert task(name, text, heldout="test")


def test_the_end_of_a_text_is_held_out_if_there_is_no_other_part(text):
    whole = task("text", text).train.ravel().tolist()
    for part in ("valid", "test"):
        (text / f"{part}.txt").unlink()
    made = task("text", text)
    train, heldout = (blocks.ravel().tolist() for blocks in (made.train, made.heldout))
    assert train == whole[: len(train)] and len(train) == pytest.approx(0.95 * len(whole), abs=32)
    assert any(whole[at : at + 16] == heldout[:16] for at in range(len(train), len(train) + 16))
    assert made.data.endswith("of the last 5% of the text")


def test_the_files_that_are_read_are_listed(text, capsys):
    task("text", text)
    said = capsys.readouterr().err
    for part in ("train", "valid"):
        assert f"{part}: read {text / part}.txt ({len(lines(part)):,} lines)" in said


def test_text_that_is_not_utf8_is_named(text):
    (text / "train.txt").write_bytes(b"fine\n\xff\xfe\n")
    assert f"{text / 'train.txt'} is not UTF-8 text in line 2" in error_line(DataError, task, "text", text)


def test_a_text_that_is_too_short_is_named(text):
    (text / "valid.txt").write_text("the whale")
    assert "are not enough for a block of 16" in error_line(DataError, task, "text", text)
    (text / "valid.txt").write_text("")
    assert "0 tokens are not enough" in error_line(DataError, task, "text", text)


@pytest.mark.parametrize(
    ("code", "encoded"),
    [
        ("numbers", lambda line: " ".join(map(str, line.encode()))),
        ("numbers", lambda line: str(list(line.encode()))),
        ("single letters", lambda line: " ".join(line.replace(" ", "_"))),
    ],
)
def test_an_encoded_text_gives_way_to_its_original_or_gets_a_warning(text, capsys, code, encoded):
    raw = (text / "train.txt").rename(text / "train.txt.raw")
    (text / "train.txt").write_text("\n".join(map(encoded, lines("train"))))
    assert corpora.find("text", text, "valid", may_fetch=True).train.paths == (raw,)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"warning: {text}/train.txt holds {code}, not text: train.txt.raw is used; --data-dir")
    raw.unlink()
    corpora.find("text", text, "valid", may_fetch=True)
    assert capsys.readouterr().err.startswith(f"warning: {text}/train.txt holds {code}")
