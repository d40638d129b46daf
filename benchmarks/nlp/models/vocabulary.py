"""Refuse tokens for which a model has no embedding, as when a word was added only to its tokenizer."""

from collections.abc import Iterable, Sequence
from typing import Any

from horovod_dpsgd.errors import DataError

TEXTS_AT_ONCE = 1024


def size_of(config: Any) -> int:
    """Return the number of tokens that a model of transformers knows."""
    return config.get_text_config().vocab_size


def check_tokens(tokens: Iterable[int], tokenizer: Any, known: int) -> None:
    """Raise DataError, which names the token, unless all are below `known`."""
    largest = int(max(tokens, default=0))
    if largest >= known:
        raise DataError(
            f"the model knows {known} tokens, but the text has {tokenizer.convert_ids_to_tokens(largest)!r}, which is "
            f"number {largest} of the tokenizer: save the model after resize_token_embeddings(len(tokenizer))"
        )


def check_texts(texts: Sequence[str], tokenizer: Any, known: int) -> None:
    """Like `check_tokens`, for texts that are truncated and padded. They are only read if one could fail."""
    if len(tokenizer) <= known:
        return
    for start in range(0, len(texts), TEXTS_AT_ONCE):
        rows = tokenizer(list(texts[start : start + TEXTS_AT_ONCE]), padding=True, truncation=True).input_ids
        check_tokens(map(max, rows), tokenizer, known)
