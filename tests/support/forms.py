"""Tells a program whether to run its long form. The fixture `soak` sets the variable."""

import os

IS_LONG = "TESTS_SOAK" in os.environ
