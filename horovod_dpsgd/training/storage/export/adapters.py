"""Check that adding, loading or merging a LoRA adapter does not change what a model computes."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage.export import model_folder

Probe = Callable[[Any], Tensor]  # returns a model's logits for a small, fixed input
TOLERANCE = 1e-3  # of the logits' norm. Rounding in float32 stays far below it
SCALE_OPTIONS = ("lora_alpha", "alpha_pattern", "use_rslora")


def sample_logits(model: Any, tokens: Sequence[int] = ()) -> Tensor:
    """The `Probe` of a text model or a Whisper from transformers. Its input includes the first of `tokens`."""
    inputs = torch.tensor([[*tokens[:1], 1, 2, 3]])
    if not model.can_generate():  # some encoders pool their input, and need a longer one
        inputs = inputs.repeat(1, 2)
    takes_audio = model.config.model_type == "whisper" and model.config.is_encoder_decoder
    if not takes_audio:
        if model.config.is_encoder_decoder:  # BART classifies a text by its end token
            inputs[0, -1] = model.config.eos_token_id
        return model(input_ids=inputs, attention_mask=torch.ones_like(inputs)).logits
    # Skip the encoder. It accepts only whole windows of 30 seconds, which are slow on a CPU
    encoded = torch.linspace(-1, 1, model.config.d_model).view(1, 1, -1)
    return model(encoder_outputs=(encoded,), decoder_input_ids=inputs).logits


def keeping_logits(model: nn.Module, change: Callable[[], Any], probe: Probe, what: str) -> Any:
    """Return the model that `change` makes of `model`, in place. Raises ModelError if its logits differ.

    Args:
        what: The change, as the subject of that message.
    """
    before = _evaluate(model, probe)
    changed = change()
    after = _evaluate(changed, probe)
    is_finite = before.isfinite()  # a model may mask some tokens
    if not after[is_finite].isfinite().all():
        raise ModelError(f"{what} makes the model's logits NaN or infinite")
    difference = float((after - before)[is_finite].norm() / before[is_finite].norm())
    rounding = max(torch.finfo(weight.dtype).eps for weight in changed.parameters() if weight.is_floating_point())
    if difference > max(TOLERANCE, 8 * rounding):
        raise ModelError(f"{what} changes the model's logits by {difference:.1%}: try pip install --upgrade peft")
    return changed


@torch.no_grad()
def _evaluate(model: nn.Module, probe: Probe) -> Tensor:
    """Call `probe` in evaluation mode. The modes and the random state are restored, so training is not affected."""
    modes = {module: module.training for module in model.modules()}
    with torch.random.fork_rng(devices=[]):
        logits = probe(model.eval())
    for module, mode in modes.items():
        module.training = mode
    return logits.float()


def warn_of_other_scale(run: Path, model: Any) -> None:
    """Warn if `model` multiplies its adapter by another factor than the run whose weights it starts from."""
    earlier = model_folder.adapter_config(run)
    own = getattr(model, "peft_config", {}).get("default")
    if not (earlier and own):
        return
    for option in SCALE_OPTIONS:
        if option in earlier and earlier[option] != getattr(own, option, None):
            say(
                f"warning: {run} was trained with {option}={earlier[option]}. This run has another value, "
                "so it starts from a rescaled adapter"
            )
