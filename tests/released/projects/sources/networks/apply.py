"""Print what the exported network computes."""

import runpy
import sys

import torch

del sys.path[0]  # as if this script were outside the project
model = runpy.run_path("exported/usage.py")["model"]
print("project:", *model(torch.linspace(-1, 1, 192).view(1, 3, 8, 8))[0].tolist())
