"""The rows of test_export.py for language models and text classifiers."""

from export.row import Row

ROWS: list[Row] = []
