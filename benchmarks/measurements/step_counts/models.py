"""Real trees of modules, without values, whose passes launch nothing."""

import ctypes
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn


def _gpt2() -> nn.Module:
    from transformers import GPT2Config, GPT2Model

    return GPT2Model(GPT2Config())


def _resnet50() -> nn.Module:
    from torchvision.models import resnet50

    return resnet50()


def _llama(**sizes: Any) -> nn.Module:
    from transformers import LlamaConfig, LlamaModel

    return LlamaModel(LlamaConfig(**sizes))


def _llama_1b() -> nn.Module:
    return _llama(
        vocab_size=128256, hidden_size=2048, intermediate_size=8192, num_hidden_layers=16, num_key_value_heads=8
    )


def _adapters_of_llama_7b() -> nn.Module:
    from peft import LoraConfig, get_peft_model

    return get_peft_model(_llama(), LoraConfig(r=32, target_modules="all-linear"))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "gpt2": _gpt2,
    "resnet50": _resnet50,
    "llama-1b": _llama_1b,
    "lora-32": _adapters_of_llama_7b,
}


class _Loss(torch.autograd.Function):
    """Gives each weight a gradient. The simulated GPU is then busy until the host waits, or runs the next pass."""

    @staticmethod
    def forward(context: Any, *weights: Tensor) -> Tensor:
        context.weights = weights
        return weights[0].new_empty(())

    @staticmethod
    def backward(context: Any, *_: Tensor) -> tuple[Tensor, ...]:
        ctypes.CDLL(None).simulated_long_kernel()
        return tuple(torch.empty_like(weight) for weight in context.weights)


def on_gpu(model: nn.Module) -> list[nn.Parameter]:
    """Give a model of the meta device memory, and a forward pass without arguments. Returns what it trains."""
    model.to_empty(device="cuda")
    trained = [p for p in model.parameters() if p.requires_grad]
    model.forward = lambda: _Loss.apply(*trained)
    return trained
