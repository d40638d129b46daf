"""Select the rules by which data are found: those of docs/data.md, or those of the release that began a run.

The rules are frozen, and tests/released/layouts holds them to that. A folder that they misread needs a manifest.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Rules(NamedTuple):
    """The ways in which earlier releases differ. A new run has none of them.

    Attributes:
        takes_anything: Every folder may be a class, and every table with the columns is data, even the output of
            `predict`. All names of the validation split rank alike, and text has only the usual ones, and no
            class names from the schemas of Parquet files.
        keeps_class_numbers: A table that only numbers the class folders makes the numbers the classes.
        suspects_columns: A table is skipped if it has the columns of `predict` in any order, or one such as `pred`.
        tables_need_half: Beside class folders, a table must label half of the images, whatever its labels are.
        drops_result_folders: outputs/ is never a class, nor is reports/ if it is less than half as large as a class.
        test_precedes_dev: Class folders in test/ are held out rather than dev or eval.
        holdout_precedes_test: A text named holdout is held out even if there is a test split.
        allows_leaks: A column of groups counts only if it is named, and copies of held-out samples are trained on.
    """

    takes_anything: bool = False
    keeps_class_numbers: bool = False
    suspects_columns: bool = False
    tables_need_half: bool = False
    drops_result_folders: bool = False
    test_precedes_dev: bool = False
    holdout_precedes_test: bool = False
    allows_leaks: bool = False

    @staticmethod
    def of(legacy: Sequence[str]) -> Rules:
        """Return the rules of a run, given the key `legacy` of its recipe."""
        if "unrecorded_splits" in legacy:
            return FORMAT_12
        if "format_13_layouts" in legacy:
            return FORMAT_13
        if "leaky_splits" in legacy:
            return FORMAT_25
        return CURRENT


CURRENT = Rules()
FORMAT_12 = Rules(takes_anything=True, keeps_class_numbers=True, allows_leaks=True)
FORMAT_13 = Rules(
    keeps_class_numbers=True,
    suspects_columns=True,
    tables_need_half=True,
    drops_result_folders=True,
    test_precedes_dev=True,
    holdout_precedes_test=True,
    allows_leaks=True,
)
FORMAT_25 = Rules(allows_leaks=True)
