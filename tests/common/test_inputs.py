"""Every input of `predict` is found or reported, and its output replaces none of them."""

import pyarrow.parquet
import pytest
from conftest import error_line

from benchmarks.common import inputs
from benchmarks.common.loading import tables
from benchmarks.common.trained_model import Prediction, Request
from benchmarks.cv.loading.image_tables import COLUMNS
from benchmarks.inference import output
from benchmarks.nlp.inference import inputs as text_inputs
from horovod_dpsgd.errors import DataError, UserError

pytestmark = pytest.mark.usefixtures("cache")


def write(path, text=""):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def texts(path):
    skipped = []
    return list(text_inputs.read(Request([path], (), print, skipped.append), ["text"])), skipped


def images(path):
    skipped = []
    request = Request([path], (), print, skipped.append)
    return list(inputs.samples(request, (".jpg",), {"file": COLUMNS["file"]})), skipped


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *(("a.csv", f'ID,Text\n{bad}\n1,x\n2,"y\nz"\n') for bad in ("0,a, b", '0,"a" b', "0", "0,")),
        *(("a.jsonl", f'\n{bad}\n{{"ID":"1","text":"x"}}\n{{"ID":"2","text":"y\\nz"}}') for bad in ('{"t', "{}", "3")),
    ],
)
def test_a_damaged_row_is_the_only_one_that_is_skipped(tmp_path, name, content):
    found, (skipped,) = texts(write(tmp_path / name, content))
    assert [(each.others["ID"], each.text) for each in found] == [("1", "x"), ("2", "y\nz")]
    assert "line 2" in skipped and found[1].source.endswith("line 4")


def test_an_unclosed_quote_does_not_swallow_rows(tmp_path):
    line = error_line(DataError, texts, write(tmp_path / "a.csv", 'ID,Text\n0,w\n1,"x\n2,y\n3,z\n'))
    assert "line 3: unexpected end of data: " in line and "double the quotes" in line


def test_a_row_that_is_not_utf_8_is_skipped_but_a_binary_id_is_kept(tmp_path):
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    parquet.write_table(pyarrow.table({"id": [b"\xfe", b"\xff"], "text": [b"caf\xe9", b"tea"]}), tmp_path / "a.parquet")
    (found,), (skipped,) = texts(tmp_path / "a.parquet")
    assert (found.text, tables.as_text(found.others["id"])) == ("tea", "\\xff")
    assert "row 1: b'caf\\xe9' is not UTF-8 text" in skipped


def test_a_prompt_that_is_not_utf_8_is_refused():
    found = text_inputs.read(Request([], ["caf\udce9"], print, print), ["text"])
    assert "prompt 1 is not UTF-8 text" in error_line(DataError, list, found)


def test_a_table_that_breaks_off_is_an_error(tmp_path):
    assert "line 2002" in error_line(DataError, texts, write(tmp_path / "a.csv", "text\n" + f"{1:999}\n" * 2000 + "\0"))


def test_no_file_of_a_folder_vanishes(tmp_path, capsys):
    for name in ("a.HEIC", "b", "c.txt"):
        write(tmp_path / "new" / name, "x")
    write(tmp_path / "new/out.csv", "text,input,class,probability\nx,c.txt,a,1\n")
    assert [each.path.name for each in images(tmp_path / "new")[0]] == ["a.HEIC", "b"]
    assert "c.txt, out.csv" in capsys.readouterr().err
    assert list(map(len, texts(tmp_path / "new"))) == [1, 2]


@pytest.mark.parametrize(("name", "content"), [("test.csv", "id\n1\n9\n2\n"), ("test.txt", "9.jpg\n1.jpg\n2.jpg\n")])
def test_a_table_names_the_files_of_its_split(tmp_path, name, content):
    files = [write(tmp_path / split / f"{number}.jpg") for split in ("train", "test") for number in (1, 2)]
    found, (skipped,) = images(write(tmp_path / name, content))
    assert [each.path for each in found] == files[2:] and "'9" in skipped
    assert "test/1.jpg or train/1.jpg" in images(write(tmp_path / "new.csv", "id\n1\n"))[1][0]


def test_the_ids_of_a_parquet_file_reach_the_output(tmp_path):
    rows = [{"image": {"bytes": b"x", "path": "a.jpg"}, "id": 7, "class": "old"}, {"id": 8}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), write(tmp_path / "new/test.parquet"))
    (found,), (skipped,) = images(tmp_path / "new")
    assert found.path.read_bytes() == b"x" and "row 2" in skipped
    prediction = Prediction({"file": found.name, "class": "new"}, "")
    output.write_rows(tmp_path / "out.csv", [prediction.fields, inputs.with_cells(prediction, found.cells).fields])
    assert (tmp_path / "out.csv").read_text() == "file,class,id,input_class\na.jpg,new,,\na.jpg,new,7,old\n"


@pytest.mark.parametrize("suffix", output.FORMATS)
def test_in_a_folder_of_inputs_only_an_earlier_output_is_replaced(tmp_path, suffix):
    inside, outside = (write(folder / f"a{suffix}", "image,label\n") for folder in (tmp_path / "data", tmp_path))
    output.check(outside, inputs=[inside.parent])
    inside.with_stem("link").symlink_to(outside)
    for path in (inside, outside):
        assert "would replace an input" in error_line(UserError, output.check, path, inputs=[inside.parent])
    output.write_rows(inside, [{"file": "a.wav", "phones": "OW"}])
    output.check(inside, inputs=[inside.parent])
