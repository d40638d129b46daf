"""Continue a sequence of tokens, and stream the new text."""

import codecs
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from benchmarks.common.trained_model import Request
from benchmarks.nlp.inference.spelling import Spelling
from benchmarks.nlp.models import is_plain

GREEDY_BELOW = 1e-5  # dividing by a lower temperature may overflow
KEPT = 0.75  # share of a full context that `generate` restarts with. Keeping all would leave no use for its cache


class Continuation:
    """The text after a prompt, up to one of the tokens `ends`. With `put` and `end` it is a streamer for `generate`."""

    def __init__(self, prompt: list[int], ends: Collection[int], spelling: Spelling, request: Request) -> None:
        self.text = ""
        self.has_ended = False
        self._tokens = list(prompt)
        self._ends = ends
        self._spelling = spelling
        self._request = request
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def generate(self, model: Any, context: int) -> None:
        """Sample from the model, which reads at most the last `context` tokens."""
        torch.manual_seed(self._request.seed % 2**64)  # for each input, so that it does not depend on the others
        temperature = self._request.temperature
        device = next(model.parameters()).device
        is_greedy = temperature < GREEDY_BELOW
        limit = len(self._tokens) + self._request.max_new_tokens
        kept = context
        while not self.has_ended and len(self._tokens) < limit:
            window = torch.tensor([self._tokens[-kept:]], device=device)
            if is_plain(model):
                logits = model(window)[0, -1]
                self.put(logits.argmax() if is_greedy else (logits / temperature).softmax(0).multinomial(1))
                continue
            model.generate(
                input_ids=window,
                attention_mask=torch.ones_like(window),
                max_new_tokens=min(limit - len(self._tokens), max(1, context - window.shape[1])),
                eos_token_id=list(self._ends) or None,
                pad_token_id=0,  # a single sequence is never padded, but without one there is a warning
                streamer=self,
                **({} if is_greedy else {"do_sample": True, "temperature": float(temperature), "top_k": 0}),
            )
            kept = int(KEPT * context)

    def put(self, tokens: Tensor) -> None:
        if tokens.ndim == 2 or self.has_ended:  # `generate` first passes the prompt, as a batch
            return
        self._tokens.append(int(tokens))
        self.has_ended = self._tokens[-1] in self._ends
        if not self.has_ended:
            piece = self._decoder.decode(self._spelling(*self._tokens[-2:]))
            self.text += piece
            self._request.stream(piece)

    def end(self) -> None:
        """Do nothing: another call of `generate` may follow."""
