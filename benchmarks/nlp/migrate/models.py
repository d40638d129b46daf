"""Build a model hf:NAME as an old run has, which trains it from scratch."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.common.pretrained import read, saved_config
from benchmarks.nlp.models import hugging_face

if TYPE_CHECKING:
    from transformers import PretrainedConfig


def stored_config(name: str, folder: Path, vocabulary: int) -> PretrainedConfig | None:
    """Return the configuration of a run if a new one would get another. `folder` is the run's export.

    Up to format 8, a model that also reads images kept the size of its vocabulary, and some types (Gemma 3, but not
    Qwen3.5) kept their parts for images.
    """
    if not (folder / "config.json").exists():
        return None
    saved = saved_config(folder)
    base = read("AutoConfig", name, may_fetch=False)
    if hugging_face.language_part(saved) is not saved:
        return saved
    # Not that of `saved`: its padding token is the tokenizer's, and would freeze that embedding
    text = hugging_face.language_part(base)
    return text if text is not base and saved.vocab_size != vocabulary else None
