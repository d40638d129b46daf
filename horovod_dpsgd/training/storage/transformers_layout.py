"""Convert the weights of a transformers model as `save_pretrained` does, without the model that was trained.

In memory, transformers 5 renames tensors and fuses those of experts. Other readers of a model's files, such as
transformers 4, know only the original layout, and may silently initialize what they do not find.
"""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.terminal.progress import say


def used_conversions(model: Any) -> list[str] | None:
    """Return the names of the conversions that `from_pretrained` has applied, or None for any other model."""
    conversions = getattr(model, "_weight_conversions", None)
    return None if conversions is None else list(map(_name, conversions))


def convert(weights: dict[str, Tensor], folder: Path, used: list[str] | None) -> dict[str, Tensor]:
    """Return the weights in the layout of model files. `folder` has the model's config.json.

    Args:
        used: The `used_conversions` of the trained model, which give the layout of its base. Without them, the result
            has the default layout of its type.
    """
    try:
        import transformers
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import revert_weight_conversion

        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        with torch.device("meta"):
            model = getattr(transformers, config.architectures[0])(config)
    except (ImportError, ValueError, AttributeError) as error:  # the library is missing, or does not know the model
        reason = str(error).partition("\n")[0]
        say(f"warning: the tensors keep their names from training, which may need transformers 5 to load: {reason}")
        return weights
    if not weights.keys() <= model.state_dict().keys():  # the task has chosen its own names
        return weights
    known = get_model_conversion_mapping(model)
    if used is not None and set(used) <= set(map(_name, known)):  # another version may define other conversions
        model._weight_conversions = [conversion for conversion in known if _name(conversion) in used]
    return revert_weight_conversion(model, weights)


def _name(conversion: Any) -> str:
    return f"{getattr(conversion, 'scope_prefix', None)}: {conversion.source_patterns} -> {conversion.target_patterns}"
