"""Load a Whisper of transformers for one language, turn transcripts into its tokens, and let it transcribe."""

from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from benchmarks.asr import pieces, whisper_loops
from benchmarks.common import lora, pretrained
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.storage.export import transformers_layout

ARCHITECTURE = "WhisperForConditionalGeneration"
MULTILINGUAL_TOKENS = 51_865  # the models for English alone have one less
TASKS = ("transcribe", "translate")
WITHOUT_SPACES = ("zh", "yue", "ja", "th", "lo", "my", "km", "bo")  # languages that do not separate their words
TIMESTAMPS = 1501  # the tokens after <|notimestamps|>, from 0 to 30 seconds
MAX_HALVINGS = 4  # down to about two seconds. It bounds the time spent on a model that loops whatever it hears


class Limits(NamedTuple):
    """What Whisper takes at once: a window of 30 seconds, and its transcript.

    Attributes:
        rate: The samples per second.
        samples: Those in a window.
        tokens: The most in a transcript, without the prompt and the end token.
    """

    rate: int
    samples: int
    tokens: int

    @property
    def seconds(self) -> float:
        return self.samples / self.rate


class Encoded(NamedTuple):
    """The features [W, mel bins, frames] of some windows, and the encoder's output for them."""

    features: Tensor
    output: Any


class Hypothesis(NamedTuple):
    """The text of a window, or of a part of it.

    Attributes:
        is_complete: False if the decoder ran out of tokens or was stopped in a loop, so that words may be missing.
    """

    text: str
    is_complete: bool


class Whisper:
    """The processor and the decoding settings of a Whisper model. Its weights are loaded by `read_model`.

    Args:
        processor: Its feature extractor and tokenizer.
        generation: Its `GenerationConfig`, for greedy decoding of one language.

    Attributes:
        language: The code of that language, such as "de".
        prompt: The tokens with which `generate` begins, and so every transcript in training too.
        end: The token after a transcript.
    """

    def __init__(self, processor: Any, generation: Any) -> None:
        self.processor = processor
        self.generation = generation
        self.language: str = generation.language if generation.is_multilingual else "en"
        self.has_spaces = self.language not in WITHOUT_SPACES
        self.prompt: list[int] = _prompt(generation)
        self.end: int = processor.tokenizer.eos_token_id
        first_timestamp = generation.no_timestamps_token_id + 1
        self._timestamps = range(first_timestamp, first_timestamp + TIMESTAMPS)
        extractor = processor.feature_extractor
        self.limits = Limits(extractor.sampling_rate, extractor.n_samples, generation.max_new_tokens - 1)

    @classmethod
    def read(cls, name: str, language: str | None, may_fetch: bool, say: Callable[[str], None]) -> Whisper:
        """Read a Whisper from the hub or a folder. Raises RecipeError for another model, or an unknown language."""
        config = pretrained.read("AutoConfig", name, may_fetch)
        if config.model_type != "whisper":
            raise RecipeError(f"model {pretrained.PREFIX}{name} is a {config.model_type} model, and not a Whisper")
        processor = pretrained.read("WhisperProcessor", name, may_fetch)
        processor.tokenizer.clean_up_tokenization_spaces = False  # French has a space before a question mark
        try:
            generation = pretrained.read("GenerationConfig", name, may_fetch)
        except RecipeError:  # that file is optional
            generation = pretrained.library().GenerationConfig.from_model_config(config)
        _complete(generation, config, processor.tokenizer, name)
        _set_language(generation, language, name, say)
        _make_greedy(generation, config.max_target_positions)
        return cls(processor, generation)

    @classmethod
    def saved(cls, folder: Path) -> Whisper:
        """Read what `save_config` has written."""
        processor = pretrained.read("WhisperProcessor", str(folder), may_fetch=False)
        return cls(processor, pretrained.read("GenerationConfig", str(folder), may_fetch=False))

    def tokenize(self, transcripts: Sequence[str]) -> list[list[int]]:
        """Return the tokens of each transcript. As in Whisper's own training, the first word follows a space too."""
        space = " " if self.has_spaces else ""
        texts = [space + transcript for transcript in transcripts]
        return self.processor.tokenizer(texts, add_special_tokens=False, verbose=False).input_ids

    def allow(self, transcripts: Iterable[list[int]]) -> None:
        """Let `generate` write the tokens that training teaches. Whisper suppresses quotes, colons and brackets."""
        tokens: set[int] = set()
        first_tokens: set[int] = set()
        for transcript in transcripts:
            tokens.update(transcript)
            first_tokens.update(transcript[:1])
        generation = self.generation
        generation.suppress_tokens = [token for token in generation.suppress_tokens or () if token not in tokens]
        at_first = generation.begin_suppress_tokens or ()
        generation.begin_suppress_tokens = [token for token in at_first if token not in first_tokens]

    def transcribe(self, model: Any, encoded: Encoded) -> list[str]:
        """Return only the texts of `hypotheses`."""
        return [hypothesis.text for hypothesis in self.hypotheses(model, encoded)]

    def hypotheses(self, model: Any, encoded: Encoded) -> list[Hypothesis]:
        """Decode each window. If the decoder runs out of tokens or loops, decode that window again in shorter parts.

        Whisper's own remedy for loops is sampling. That would make scores random, and would not help with languages
        such as Bengali, in which the tokens last for only half a window.
        """
        hypotheses = []
        for features, attempt in zip(encoded.features, self._generate(model, encoded), strict=True):
            parts = self._retry_in_halves(model, features, attempt, MAX_HALVINGS)
            text = self.joined([part.text for part in parts])
            hypotheses.append(Hypothesis(text, all(part.is_complete for part in parts)))
        return hypotheses

    def _retry_in_halves(self, model: Any, features: Tensor, attempt: Hypothesis, halvings: int) -> list[Hypothesis]:
        """Return the hypotheses for consecutive parts of a window, or `attempt` alone if they cannot improve on it."""
        if attempt.is_complete or not halvings:
            return [attempt]
        halves = pieces.halves(features)
        if halves is None:
            return [attempt]
        parts = []
        for half, retry in zip(halves, self._generate(model, encode(model, halves)), strict=True):
            parts += self._retry_in_halves(model, half, retry, halvings - 1)
        if any(part.is_complete for part in parts):
            return parts
        return [attempt]  # joining several failures would only multiply the invented words

    def _generate(self, model: Any, encoded: Encoded) -> list[Hypothesis]:
        """Decode each window once."""
        everywhere = torch.ones_like(encoded.features[:, 0], dtype=torch.long)  # Whisper listens to the padding too
        whole = model.get_base_model() if hasattr(model, "peft_config") else model
        whole.generation_config = self.generation  # as an argument, it would be completed from the model's own
        with pretrained.only_errors():  # transformers 5 warns of how its own Whisper calls the general `generate`
            sequences = whole.generate(
                encoder_outputs=encoded.output,
                attention_mask=everywhere,
                stopping_criteria=[partial(whisper_loops.are_looping, timestamps=self._timestamps)],
                pad_token_id=self.end,
                # Otherwise two timestamps in a row end a segment, and the whole window is decoded again
                force_unique_generate_call=True,
            )
        return [self._hypothesis(sequence) for sequence in sequences.tolist()]

    def _hypothesis(self, sequence: list[int]) -> Hypothesis:
        """Turn a row of `generate` into text. Of a loop, only the first occurrence of its phrase is kept."""
        tokens = [token for token in sequence[len(self.prompt) :] if token not in self._timestamps]
        has_ended = self.end in tokens
        if has_ended:
            tokens = tokens[: tokens.index(self.end)]
        repeated = whisper_loops.repeated_tokens(tokens)
        text = self.processor.tokenizer.decode(tokens[: len(tokens) - repeated], skip_special_tokens=True)
        return Hypothesis(text.strip(), is_complete=has_ended and not repeated)

    def joined(self, texts: Sequence[str]) -> str:
        """Return the text of a recording, given those of its pieces."""
        space = " " if self.has_spaces else ""
        return space.join(filter(None, texts))

    def save_config(self, model: Any, folder: Path) -> dict[str, str]:
        """Implement `Task.save_config`."""
        self.processor.save_pretrained(folder)
        self.generation.save_pretrained(folder)
        if hasattr(model, "peft_config"):  # no config.json: with one, transformers would load it as a full model
            return lora.save_config(model, folder, new=model.new_weights)
        return transformers_layout.save_config(model, deepcopy(model.config), folder)


def read_model(name: str, may_fetch: bool) -> Any:
    """Return the pretrained model in float32. Raises RecipeError if it cannot be read."""
    model = pretrained.read_model(ARCHITECTURE, name, may_fetch, dtype=torch.float32)
    model.get_encoder().embed_positions.requires_grad_(False)  # they are sinusoids, and were never trained
    return model


def encode(model: Any, features: Tensor) -> Encoded:
    """Run the encoder on windows [W, mel bins, frames]."""
    return Encoded(features, model.get_encoder()(features))


def loading_code(is_adapter: bool, single_file: bool) -> str:
    """Implement `Task.loading_code`."""
    if is_adapter and single_file:
        return ""
    if is_adapter:
        code = (
            "from peft import PeftConfig, PeftModel\n"
            f"from transformers import {ARCHITECTURE}\n"
            "base = PeftConfig.from_pretrained(folder).base_model_name_or_path\n"
            f"model = {ARCHITECTURE}.from_pretrained(base, dtype='float32')\n"
            "model = PeftModel.from_pretrained(model, folder).merge_and_unload()\n"
        )
    elif single_file:
        code = (
            f"from transformers import AutoConfig, {ARCHITECTURE}\n"
            f"model = {ARCHITECTURE}(AutoConfig.from_pretrained(folder)).eval()\n"
            "model.load_state_dict(state_dict)\n"
        )
    else:
        code = f"from transformers import {ARCHITECTURE}\nmodel = {ARCHITECTURE}.from_pretrained(folder)\n"
    return code + (
        "from transformers import GenerationConfig, WhisperProcessor, pipeline\n"
        "model.generation_config = GenerationConfig.from_pretrained(folder)  # the language, and greedy decoding\n"
        "processor = WhisperProcessor.from_pretrained(folder)\n"
        "parts = {'tokenizer': processor.tokenizer, 'feature_extractor': processor.feature_extractor}\n"
        "transcribe = pipeline('automatic-speech-recognition', model, **parts)\n"
        "# transcribe('recording.wav')['text'], for up to 30 seconds\n"
    )


def _complete(generation: Any, config: Any, tokenizer: Any, name: str) -> None:
    """Add the special tokens that `generate` needs. Many fine-tuned models on the hub were saved without them."""
    vocabulary = tokenizer.get_vocab()
    if "<|notimestamps|>" not in vocabulary:
        raise RecipeError(
            f"model {pretrained.PREFIX}{name} lacks Whisper's tokenizer: save a WhisperProcessor in its folder"
        )
    languages = [f"<|{code}|>" for code in _language_codes().values()]
    known = {
        "is_multilingual": config.vocab_size >= MULTILINGUAL_TOKENS,
        "decoder_start_token_id": config.decoder_start_token_id,
        "no_timestamps_token_id": vocabulary["<|notimestamps|>"],
    }
    if getattr(generation, "is_multilingual", known["is_multilingual"]):
        known["lang_to_id"] = {token: vocabulary[token] for token in languages if token in vocabulary}
        known["task_to_id"] = {task: vocabulary[f"<|{task}|>"] for task in TASKS}
    for key, value in known.items():
        if getattr(generation, key, None) is None:
            setattr(generation, key, value)
    generation._from_model_config = False  # or transformers would drop these keys when it reads the file again


def _set_language(generation: Any, chosen: str | None, name: str, say: Callable[[str], None]) -> None:
    language = (chosen or getattr(generation, "language", None) or "en").lower()
    code = _language_codes().get(language, language.strip("<|>"))
    known = ["en"]
    if generation.is_multilingual:
        known = sorted(token.strip("<|>") for token in generation.lang_to_id)
        generation.language = code
        generation.task = "transcribe"
        if not chosen:
            say(f"assuming that the language is {code}: for another, use --set data_options.language=CODE")
    if code not in known:
        problem = f"data_options.language: {pretrained.PREFIX}{name} does not know {language!r}, only {' '.join(known)}"
        raise RecipeError(f"{problem}. Take a multilingual Whisper, and the language that is closest to yours")


def _make_greedy(generation: Any, positions: int) -> None:
    """Spell out how to decode. Where a model's files are silent, `pipeline` takes five beams and at most 256 tokens."""
    generation.num_beams = 1
    generation.do_sample = False
    generation.return_timestamps = False
    generation.forced_decoder_ids = None  # an older way to name the language
    generation.max_length = None
    generation.max_new_tokens = positions - len(_prompt(generation))


def _prompt(generation: Any) -> list[int]:
    """Return the special tokens before a transcript. The first is not the model's `bos_token_id`."""
    tokens = [generation.decoder_start_token_id]
    if generation.is_multilingual:
        tokens.append(generation.lang_to_id[f"<|{generation.language}|>"])
        tokens.append(generation.task_to_id["transcribe"])
    return [*tokens, generation.no_timestamps_token_id]


def _language_codes() -> dict[str, str]:
    """Return the code of each language by its English name."""
    return pretrained.library().models.whisper.tokenization_whisper.TO_LANGUAGE_CODE
