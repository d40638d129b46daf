"""The example of fine-tuning, with a real pretrained model."""

import re
from importlib.util import find_spec

import pytest
import torch
from conftest import find_program
from safetensors.torch import load_file
from support.hub import weights_or_skip


@pytest.mark.mpi
@pytest.mark.skipif(not find_spec("peft"), reason="peft is not installed")
def test_the_loss_falls_and_the_saved_adapter_is_the_learners_mean(torchrun, tmp_path, soak):
    from support.pretrained import save_language_model

    model = "distilbert/distilgpt2" if soak else save_language_model(tmp_path / "base", "gpt2")
    if soak:
        weights_or_skip(model)
    (tmp_path / "text").write_text("".join(f"Whale {'abcdefg'[number % 7]} sails north . " for number in range(30)))
    options = "--steps=3", "--block-size=8", f"--output={tmp_path}", f"--model={model}"
    done = torchrun(2, find_program("fine_tune_recorded.py"), tmp_path / "text", *options)
    ((before, after),) = re.findall(r"held-out loss (\S+) before, (\S+) after", done.stdout)
    assert float(after) < float(before)
    one, other = (torch.load(tmp_path / f"own-{rank}.pt") for rank in range(2))
    assert all((one[name] - other[name]).abs().max() > 1e-5 for name in one)
    mean = {name: (one[name] + other[name]) / 2 for name in one}
    torch.testing.assert_close(load_file(tmp_path / "adapter_model.safetensors"), mean, atol=1e-7, rtol=0)
