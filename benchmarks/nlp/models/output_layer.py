"""Apply the output layer of a model of transformers apart from the rest.

With a large vocabulary, the logits of a batch take more memory than everything else. This way they can be computed for
a few tokens at a time.
"""

import inspect
from typing import Any

import torch
from torch import Tensor


def forward_without(model: Any, tokens: Tensor, **inputs: Any) -> Any:
    """Return an output whose last `hidden_states` are the output layer's input. The model may be wrapped."""
    return model(input_ids=tokens, use_cache=False, output_hidden_states=True, logits_to_keep=1, **inputs)


def logits(model: Any, hidden: Tensor) -> Tensor:
    uncapped = model.get_output_embeddings()(hidden)
    cap = getattr(model.config.get_text_config(), "final_logit_softcapping", None)  # Gemma 2 and 4 have one
    return torch.tanh(uncapped / cap) * cap if cap else uncapped


@torch.no_grad()
def probe(model: Any) -> None:
    """Note in the model whether the two functions above give exactly its logits. Some models also scale them."""
    tokens = torch.tensor([[1, 2, 3, 4]])
    training = model.training
    if "logits_to_keep" in inspect.signature(model.forward).parameters:
        output = model.eval()(input_ids=tokens, use_cache=False, output_hidden_states=True)
        hidden = output.hidden_states[-1]
        width = model.get_output_embeddings().weight.shape[-1]
        fits = hidden.shape == (*tokens.shape, width)
        model.has_separable_output = fits and torch.equal(logits(model, hidden).float(), output.logits.float())
        model.train(training)


def is_separable(model: Any) -> bool:
    return getattr(model, "has_separable_output", False)
