"""A Whisper with random weights and a window of three seconds, and recordings of vowels that it can learn."""

import itertools
from pathlib import Path

import soundfile
import torch
from conftest import REPOSITORY

from benchmarks.asr.whisper_task import WhisperTask
from horovod_dpsgd.training.config import recipe_file
from support.speech import RATE, spoken

SECONDS = 3
POSITIONS = 24
SPECIAL = [f"<|{name}|>" for name in ("startoftranscript", "en", "zh", "de", "translate", "transcribe", "notimestamps")]
WRITTEN = {"e": "É,", "a": "4", "oh": "O:"}  # with case, a digit, an accent, and a token that Whisper suppresses


def save_whisper(folder: Path, width: int = 32, positions: int = POSITIONS, **generation) -> Path:
    import transformers
    from tokenizers.pre_tokenizers import ByteLevel

    vocabulary = {token: index for index, token in enumerate([*sorted(ByteLevel.alphabet()), "<|endoftext|>"])}
    tokenizer = transformers.WhisperTokenizer(vocab=vocabulary, merges=[])
    tokenizer.add_special_tokens({"additional_special_tokens": SPECIAL})
    ends = dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id"), tokenizer.eos_token_id)
    tokens = ends | {"decoder_start_token_id": tokenizer.convert_tokens_to_ids(SPECIAL[0])}
    sizes = {"d_model": width, "max_source_positions": 50 * SECONDS, "max_target_positions": positions}
    for part in ("encoder", "decoder"):
        sizes |= {f"{part}_layers": 1, f"{part}_attention_heads": 2, f"{part}_ffn_dim": 2 * width}
    torch.manual_seed(0)
    config = transformers.WhisperConfig(vocab_size=len(tokenizer), init_std=0.1, **sizes, **tokens)
    model = transformers.WhisperForConditionalGeneration(config)
    suppressed = {"suppress_tokens": [vocabulary[":"], vocabulary["#"]], "begin_suppress_tokens": [vocabulary["Ġ"]]}
    model.generation_config = transformers.GenerationConfig(
        **{"is_multilingual": True} | tokens | suppressed | generation
    )
    model.save_pretrained(folder)
    extractor = transformers.WhisperFeatureExtractor(chunk_length=SECONDS)
    transformers.WhisperProcessor(extractor, tokenizer).save_pretrained(folder)
    return folder


def record(path: Path, *words: str, text: str | None = None) -> Path:
    """Writes a recording, and its transcript beside it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    soundfile.write(path, spoken(*words), RATE)
    path.with_suffix(".txt").write_text(" ".join(WRITTEN[word] for word in words) if text is None else text)
    return path


def write_corpus(folder: Path, speakers=("ann", "bob", "cy"), suffix="wav") -> Path:
    """Each speaker says all words and some pairs of them, at a loudness of their own. `cy` is held out."""
    sentences = [*itertools.product(WRITTEN, repeat=1), ("e", "a"), ("oh", "e"), ("a", "oh")]
    for words in sentences:
        sound = spoken(*words)
        for index, speaker in enumerate(speakers):
            path = folder / speaker / f"{'-'.join(words)}.{suffix}"
            path.parent.mkdir(parents=True, exist_ok=True)
            soundfile.write(path, sound * (1 - 0.1 * index), RATE)
            path.with_suffix(".txt").write_text(" ".join(WRITTEN[word] for word in words))
    return folder


def small_inputs(folder: Path, is_long: bool) -> tuple[Path, Path]:
    """A model and a corpus. An untrained model decodes slowly, so the short form holds out only three recordings."""
    corpus = write_corpus(folder / "vowels")
    if not is_long:
        for path in corpus.glob("cy/*-*"):
            path.unlink()
    return save_whisper(folder / "whisper", positions=POSITIONS if is_long else 14), corpus


def whisper_recipe(model: Path, data: Path, **keys):
    usual = {"model": f"hf:{model}", "data_dir": data, "batch_size": 4, "max_steps": 2, "device": "cpu"}
    return recipe_file.load("fine-tune-whisper", REPOSITORY / "benchmarks/asr/recipes", usual | keys)


def whisper_task(model: Path, data: Path, stored_run: Path | None = None, **keys) -> WhisperTask:
    recipe = whisper_recipe(model, data, **keys)
    recipe.stored_run = stored_run
    return WhisperTask(recipe)
