"""Manifests without a header, and columns that are given by number."""

import pytest
from conftest import error_line

from benchmarks.common.loading import tables
from benchmarks.common.loading.columns import Columns
from benchmarks.common.loading.listing import Listing
from benchmarks.cv.loading.image_tables import COLUMNS
from horovod_dpsgd.errors import DataError

ROWS = [("0.jpg", "1"), ("1.jpg", "2"), ("2.jpg", "0")]


def read(folder, line, header="", rows=ROWS, **chosen):
    for name, _ in rows:
        (folder / name).touch()
    (table := folder / "train.txt").write_text(header + "".join(f"{line.format(*row)}\n" for row in rows))
    found = Columns(COLUMNS, "label", "--{} NAME", chosen).of(table, Listing(folder, (".jpg",)))
    return [(row[found["file"]], row[found["label"]]) for row in tables.records(table, list(found.values()))]


@pytest.mark.parametrize("line", ["{} {}", "{1} {0}", "{},{}", "{1}\t{0}", '"{}";{};', "{}|{}\r\n"])
def test_the_column_that_names_the_files_is_found(tmp_path, line):
    assert read(tmp_path, line) == ROWS


def test_names_in_a_list_may_have_spaces(tmp_path):
    rows = [("my cat.jpg", "small cat"), ("b.jpg", "photo")]
    assert read(tmp_path, "{} {}", rows=rows) == rows


@pytest.mark.parametrize("header", ["", "foto,breite,art\n"])
def test_a_column_in_doubt_is_given_by_number(tmp_path, header):
    assert ("--file NAME" if header else "--label NUMBER") in error_line(DataError, read, tmp_path, "{},3,{}", header)
    assert read(tmp_path, "{},3,{}", header, file="1", label="3") == ROWS


def test_a_column_that_is_named_by_a_number_comes_first(tmp_path):
    assert read(tmp_path, "{},{},x", "0,1,2\n", file="0", label="1") == ROWS
