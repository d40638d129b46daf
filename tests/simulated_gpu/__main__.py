"""`python -m simulated_gpu COMMAND ...` runs a command whose processes have simulated GPUs."""

import os
import subprocess
import sys
import tempfile

from simulated_gpu import environment, why_not

if reason := why_not():
    sys.exit(reason)
with tempfile.TemporaryDirectory() as folder:
    sys.exit(subprocess.call(sys.argv[1:], env=os.environ | environment() | {"SIMULATED_FOLDER": folder}))
