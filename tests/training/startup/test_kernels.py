"""TF32 under both of PyTorch's interfaces, and what a run says about `--amp`."""

import platform
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.backends import cudnn
from torch.backends.cuda import matmul

from horovod_dpsgd.training import messages
from horovod_dpsgd.training.startup import kernels


@pytest.fixture
def fast_kernels(monkeypatch):
    monkeypatch.setattr(kernels, "_has_enabled_tf32", True)
    precision = matmul.fp32_precision
    matmul.allow_tf32 = True
    yield
    cudnn.allow_tf32 = True
    matmul.allow_tf32 = False
    matmul.fp32_precision = precision


@pytest.mark.skipif(not hasattr(cudnn, "conv"), reason="PyTorch before 2.9 has one precision for all of cuDNN")
@pytest.mark.parametrize("chosen", [("tf32", "tf32"), ("ieee", "tf32"), ("tf32", "ieee"), ("ieee", "ieee")])
def test_full_precision_restores_what_a_script_has_chosen_for_each_operator(fast_kernels, chosen):
    cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision = chosen
    with kernels.full_precision():
        assert not cudnn.allow_tf32 and not matmul.allow_tf32
    assert (cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision) == chosen
    assert matmul.allow_tf32


@pytest.mark.parametrize(
    ("capability", "amp", "step", "expected"),
    [
        ((7, 0), True, 0, ["warning"]),
        ((7, 5), True, 9, ["warning"]),
        ((7, 0), False, 0, []),
        ((8, 0), False, 0, ["this GPU has tensor cores for bfloat16"]),
        ((8, 0), False, 9, []),
        ((8, 0), True, 0, []),
    ],
)
def test_amp_is_advised_where_it_helps_and_warned_of_where_it_harms(monkeypatch, capability, amp, step, expected):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    lines = messages._remarks_on_amp(SimpleNamespace(recipe=SimpleNamespace(amp=amp), step=step))
    assert [line.partition(":")[0] for line in lines] == expected
    assert all("--amp" in line for line in lines)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
def test_a_recurrent_layer_that_trains_in_float16_is_named_once(dtype):
    layer = nn.GRU(2, 3, dtype=dtype)
    inputs = nn.utils.rnn.pack_sequence([torch.ones(4, 2, dtype=dtype)])
    lines = []
    kernels.check_recurrent_layers(nn.Sequential(layer), lines.append)
    layer.eval()(inputs)
    assert not lines
    for _ in range(2):
        layer.train()(inputs)
    assert ["GRU in float16" in line for line in lines] == [True] * (dtype == torch.float16)


LSTM_UNDER_AUTOCAST = """
import torch
from horovod_dpsgd.training.startup import kernels

lstm = torch.nn.LSTM(4, 4)
frames = torch.randn(3, 2, 4)
exact, _ = lstm(frames)
random_state = torch.get_rng_state()
kernels.check_recurrent_layers(lstm, print)
assert torch.equal(torch.get_rng_state(), random_state)
with torch.autocast("cpu", torch.bfloat16):
    rounded, _ = lstm(frames)
rounded.sum().backward()
torch.testing.assert_close(rounded.float(), exact, atol=0.02, rtol=0)
"""


@pytest.mark.costly
@pytest.mark.skipif(platform.machine() != "x86_64", reason="AVX2 is an instruction set of x86")
def test_an_lstm_trains_with_amp_on_a_cpu_without_avx512(monkeypatch):
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", "AVX2")  # oneDNN reads it only once, so this needs a new process
    subprocess.run([sys.executable, "-c", LSTM_UNDER_AUTOCAST], check=True)
