"""Set and check the precision of kernels: the recipe keys `fast_kernels` (TF32, cuDNN's autotuner) and `amp`.

The averaging of weights and the diagnostics keep full precision. TF32 rounds in the same way in every run, but the
autotuner may choose other kernels after a resume.

`amp` does harm in three cases. GPUs before the A100 have no tensor cores for bfloat16. PyTorch 2.10 runs recurrent
layers in float16 instead. And on a CPU without AVX-512, an LSTM has to do without oneDNN.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.backends import cudnn
from torch.backends.cuda import matmul
from torch.utils._pytree import tree_leaves

_has_enabled_tf32 = False


def configure(are_fast: bool | None) -> None:
    """Turn both on or off. A script that has asked for determinism, or for a precision, keeps that."""
    global _has_enabled_tf32
    if are_fast is False:
        cudnn.benchmark = cudnn.allow_tf32 = matmul.allow_tf32 = _has_enabled_tf32 = False
    elif are_fast and not (cudnn.deterministic or torch.are_deterministic_algorithms_enabled()):
        cudnn.benchmark = True
        if matmul.fp32_precision == "none":
            matmul.allow_tf32 = _has_enabled_tf32 = True


@contextmanager
def full_precision() -> Iterator[None]:
    """Inside the block TF32 is off, if `configure` has turned it on."""
    if not _has_enabled_tf32:
        yield
        return
    with _cudnn_without_tf32():
        matmul.allow_tf32 = False
        try:
            yield
        finally:
            matmul.allow_tf32 = True


@contextmanager
def _cudnn_without_tf32() -> Iterator[None]:
    """Each kind of operator has its own precision, and reading `allow_tf32` raises if they differ."""
    operators = [getattr(cudnn, name) for name in ("conv", "rnn")]
    precisions = [operator.fp32_precision for operator in operators]
    was_allowed = "tf32" in precisions
    cudnn.allow_tf32 = False  # this sets both interfaces, and PyTorch's own code still reads the older one
    try:
        yield
    finally:
        cudnn.allow_tf32 = was_allowed
        for operator, precision in zip(operators, precisions, strict=True):
            operator.fp32_precision = precision


def gains_from_amp() -> bool:
    """Return whether the current GPU has tensor cores for bfloat16, as those since the A100 do."""
    return torch.cuda.get_device_capability() >= (8, 0)


def check_recurrent_layers(model: nn.Module, warn: Callable[[str], None]) -> None:
    """Prepare a model's recurrent layers for `amp`, which PyTorch does not support for them on every device."""
    has_lstm_on_cpu = any(isinstance(layer, nn.LSTM) and next(layer.parameters()).is_cpu for layer in model.modules())
    if has_lstm_on_cpu and not _can_autocast_lstm_on_cpu():
        torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
        warn("oneDNN cannot run an LSTM in bfloat16 on this CPU, so it is turned off: --amp may slow training down")
    _watch_for_float16(model, warn)


def _can_autocast_lstm_on_cpu() -> bool:
    """PyTorch chooses oneDNN for an input in float32, before autocast converts it. That fails without AVX-512."""
    with torch.random.fork_rng(devices=[]):
        lstm = nn.LSTM(1, 1, device="cpu")
    try:
        with torch.autocast("cpu", torch.bfloat16):
            lstm(torch.zeros(1, 1, 1, device="cpu"))
    except RuntimeError:
        return False
    return True


def _watch_for_float16(model: nn.Module, warn: Callable[[str], None]) -> None:
    """Warn in the first training step if autocast gives a recurrent layer float16, as PyTorch 2.10 does on a GPU.

    Only the layer's output can tell, since the model may turn autocast off around it.
    """

    def check(layer: nn.Module, _inputs: object, outputs: object) -> None:
        if not layer.training or layer not in hooks:  # a copy of the model has the hook too
            return
        hooks.pop(layer).remove()
        if any(isinstance(leaf, Tensor) and leaf.dtype == torch.float16 for leaf in tree_leaves(outputs)):
            warn(
                f"with --amp this PyTorch runs the model's {type(layer).__name__} in float16, in which small gradients "
                'vanish: train without --amp, or call the layer under torch.autocast("cuda", enabled=False)'
            )

    hooks = {layer: layer.register_forward_hook(check) for layer in model.modules() if isinstance(layer, nn.RNNBase)}
