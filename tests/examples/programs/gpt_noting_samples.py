"""Runs examples/gpt.py undisturbed. Each process appends the rows that it trains on to samples-PID.txt."""

import os
import runpy
from functools import partial
from pathlib import Path

import torch


def note(module, inputs):
    if type(module).__name__ == "GPT" and torch.is_grad_enabled():
        with Path(f"samples-{os.getpid()}.txt").open("a") as notes:
            notes.writelines(bytes(row).hex() + "\n" for row in inputs[0].tolist())


torch.nn.modules.module.register_module_forward_pre_hook(note)
# Five iterations in bfloat16 would take most of the time on a CPU without instructions for it
torch.optim.Muon = partial(torch.optim.Muon, ns_steps=1)
runpy.run_path(str(Path(__file__).parents[3] / "examples/gpt.py"), run_name="__main__")
