"""What a mixture of experts needs beyond other models: a balancing loss, and another kind of LoRA adapter.

Without that loss, a router may come to use only a few experts. Models of transformers compute it, but add it only to
the loss that they compute themselves, from `labels`.

`output_router_logits=true`, as an option or in the model's configuration, adds the loss with the model's own
coefficient. It is computed over each micro-batch without the padding, so conversations are then not grouped by length.
The export has `output_router_logits` off, since `generate` does not need it.
"""

import re
from typing import Any

import torch
from torch import Tensor

SWITCH = "output_router_logits"
COEFFICIENTS = ("router_aux_loss_coef", "aux_loss_coef")  # the second is JetMoE's name
OPTIONS = (SWITCH, *COEFFICIENTS)  # these keys of a configuration leave the weights as they are
MODULE_TYPES = re.compile("Expert|Router|Gate$|Gating$|Mo[Ee]$")  # in the class names of experts and routers


def completed(options: dict[str, Any]) -> dict[str, Any]:
    """Return a model's options, in which a coefficient also turns the loss on."""
    if any(options.get(name) for name in COEFFICIENTS):
        return {SWITCH: True} | options
    return options


def take_switch(model: Any) -> None:
    """Move the switch from the model's configuration to its attribute `wants_balancing`.

    Only training needs the routers' logits. With the switch on, `generate` fails for many models.
    """
    config = model.config.get_text_config()
    model.wants_balancing = getattr(config, SWITCH, None)  # None if it has no experts
    if model.wants_balancing:
        setattr(config, SWITCH, False)


@torch.no_grad()
def balancing_weight(model: Any) -> tuple[float, str]:
    """Return the factor of `aux_loss` in the loss of training, and a remark for the user if the model has experts."""
    wanted = getattr(model, "wants_balancing", None)
    if wanted is None:
        return 0.0, ""
    if not wanted:
        return 0.0, f"the experts are trained without a balancing loss: --set model_options.{SWITCH}=true adds it"
    training = model.training
    output = model.eval()(input_ids=torch.tensor([[1, 2, 3, 4]]), use_cache=False, **inputs())
    model.train(training)
    if not isinstance(getattr(output, "aux_loss", None), Tensor):
        return 0.0, f"warning: transformers has no balancing loss for the experts of a {model.config.model_type} model"
    owners = (model, model.config.get_text_config())
    weight = next(getattr(owner, name) for owner in owners for name in COEFFICIENTS if hasattr(owner, name))
    return weight, f"the experts' balancing loss is added with the weight {weight}; the losses shown are without it"


def remark_on_lora(model: Any) -> str:
    """Return a remark for the user if LoRA leaves experts or routers frozen, and otherwise "".

    transformers 5 keeps them in plain parameters instead of linear layers. peft can adapt these, but it then computes
    a full update for every expert in each pass, so that is not the default.
    """
    if not hasattr(model, "peft_config"):
        return ""
    adapted = set(model.targeted_parameter_names)
    frozen = set()
    for module_name, module in model.get_base_model().named_modules():
        if not MODULE_TYPES.search(type(module).__name__) or ".original_module" in module_name:
            continue
        for name, weight in module.named_parameters(module_name.replace(".base_layer", ""), recurse=False):
            is_matrix = weight.dim() > 1 and not name.endswith("bias")
            if is_matrix and not weight.requires_grad and name not in adapted:
                frozen.add(name)
    if not frozen:
        return ""
    option = f"model_options.target_parameters=[{_within_layers(adapted | frozen)}]"
    return f"LoRA leaves experts or routers frozen ({_within_layers(frozen)}): --set '{option}' adapts them"


def _within_layers(names: set[str]) -> str:
    """List the names without the part that says which layer they are in."""
    return ", ".join(sorted({re.sub(r"^.*?\.\d+\.", "", name) for name in names}))


def inputs(tokens: Tensor | None = None, lengths: Tensor | None = None) -> dict[str, Any]:
    """Return the arguments with which a model computes `aux_loss`. Of padded tokens [B, T], `lengths` [B] count."""
    if tokens is None or lengths is None:
        return {SWITCH: True}
    is_real = torch.arange(tokens.shape[1], device=tokens.device) < lengths[:, None]
    return {SWITCH: True, "attention_mask": is_real.long()}


def with_gradient_of(loss: Tensor, auxiliary: Tensor) -> Tensor:
    """Return `loss` with the gradient of the sum. Its value stays, since divergence is judged by the cross-entropy."""
    return loss + (auxiliary - auxiliary.detach())
