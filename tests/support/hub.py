"""Pretrained models of the Hugging Face hub, for tests."""

import pytest


def weights_or_skip(model: str) -> str:
    """Returns the file with a model's weights. Skips the test if neither the cache nor the hub has it."""
    hub = pytest.importorskip("huggingface_hub")
    try:
        return hub.hf_hub_download(model, "model.safetensors")
    except OSError as error:
        pytest.skip(f"{model} cannot be downloaded from the hub: {error}")
