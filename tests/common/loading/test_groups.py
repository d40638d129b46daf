"""The column of groups is chosen by its name and by its cells."""

import pytest
from conftest import error_line

from benchmarks.common.loading import groups
from horovod_dpsgd.errors import DataError

ROWS = range(120)
CLASSES = [row % 2 for row in ROWS]


def choose(**columns):
    """Each column is a function of the row's number."""
    names = groups.likely(["text", *columns], used=["text"])
    return groups.choose({name: groups.numbers(map(columns[name], ROWS)) for name in names}, CLASSES, "a.csv")


def by_four(row):
    return row // 4


def across(row):
    return row % 15


@pytest.mark.parametrize("name", ["patient", "PatientID", "Subject No", "user_name", "speaker", "lesion_id", "videoId"])
def test_a_column_with_a_usual_name_and_repeated_values_has_groups(name):
    assert choose(**{name: by_four}) == name


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ({"age": by_four, "valid": by_four}, None),
        ({"patient_id": str}, None),  # one sample of each
        ({"patient_id": lambda row: "NA" if row > 9 else row}, None),
        ({"author": lambda row: row % 2}, None),  # it is the class
        ({"source_id": lambda row: row % 3}, None),
        ({"speaker": lambda row: row % 3}, "speaker"),
        ({"product_id": across, "user_id": by_four}, "user_id"),
        ({"series_id": lambda row: row // 2, "study_id": by_four}, "study_id"),
        ({"user_id": by_four, "user_name": lambda row: f"u{row // 4}"}, "user_id"),
    ],
)
def test_the_choice(columns, expected):
    assert choose(**columns) == expected


@pytest.mark.parametrize("names", [("patient", "user_id"), ("slide_id", "scanner_id")])
def test_the_user_chooses_between_groups_that_cross(names):
    line = error_line(DataError, lambda: choose(**dict(zip(names, (by_four, across), strict=True))))
    assert all(word in line for word in (*names, "data_options.group_column=NAME"))
