"""Tells a program whether to run its long form. The fixture `soak` sets the variable."""

import os
from pathlib import Path

IS_LONG = "TESTS_SOAK" in os.environ


def run_example(path, long, short):
    """Runs a script in this process. Its short form has the text `short` in place of `long`."""
    source = Path(path).read_text()
    assert long in source
    if not IS_LONG:
        source = source.replace(long, short)
    exec(compile(source, path, "exec"), {"__name__": "__main__"})
