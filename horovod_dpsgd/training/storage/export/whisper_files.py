"""Add the files that the converters of faster-whisper and whisper.cpp read to an exported Whisper.

Models on the hub store their processor in two layouts, and the converters need files of both. transformers 5 saves
only the newer one.
"""

import json
from pathlib import Path
from typing import Any

from horovod_dpsgd.system.files import write_json, write_whole

TOKENIZER = "tokenizer.json"
VOCABULARY = "vocab.json"
PROCESSOR = "processor_config.json"


def complete(source: Path, target: Path) -> None:
    """Write the files that `source`, a run's export folder, lacks to its copy `target`."""
    if (source / PROCESSOR).exists():
        processor = json.loads((source / PROCESSOR).read_bytes())
        if "feature_extractor" in processor:
            write_json(target / "preprocessor_config.json", processor["feature_extractor"])
    if (source / TOKENIZER).exists() and not (source / VOCABULARY).exists():
        _write_vocabulary(json.loads((source / TOKENIZER).read_bytes()), target)


def _write_vocabulary(tokenizer: dict[str, Any], target: Path) -> None:
    vocabulary = tokenizer["model"]["vocab"]
    write_json(target / VOCABULARY, vocabulary)
    added = {token["content"]: token["id"] for token in tokenizer["added_tokens"] if token["content"] not in vocabulary}
    write_json(target / "added_tokens.json", added)
    merges = "".join(f"{left} {right}\n" for left, right in tokenizer["model"]["merges"])
    write_whole(target / "merges.txt", f"#version: 0.2\n{merges}")
