"""Give the training loop Whisper's batches, its loss, and its word and character errors on given recordings."""

from collections.abc import Iterable, Iterator
from math import ceil
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.asr import error_rates, whisper_model
from benchmarks.asr.error_rates import Errors
from benchmarks.asr.loading.survey import Recording
from benchmarks.asr.loading.transcribed import Parts, Reader
from benchmarks.asr.loading.windows import IGNORED, Decoded, Decoder, Request, Windows
from benchmarks.common import lora, pretrained
from benchmarks.common.options import parse
from benchmarks.common.workers import Workers, default_workers
from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.pytorch.batches import split
from horovod_dpsgd.system.processes import environment_size
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch, Recipe, Score, Task
from horovod_dpsgd.training.storage.export import adapters

# A batch is decoded until its last text ends. A CPU gains too little from a large one to pay for that
WINDOWS_AT_ONCE = {"cpu": 2, "cuda": 8}
WINDOW_BYTES = 2 * 2**20  # of its features, at most
ATTEMPTS = 100  # to find a substitute for a batch whose recordings are all damaged


class ModelOptions(lora.Tuning):
    pretrained: Literal[True] = True
    activation_checkpointing: bool = False


class Scored(NamedTuple):
    """A batch for evaluation.

    Attributes:
        numbers: The place of each recording in its part. They are the samples of the batch, and not the windows.
    """

    numbers: Tensor
    decoded: Decoded


class Transcript(NamedTuple):
    """What Whisper has made of a scored recording.

    Attributes:
        number: Its place in its part.
        problem: Why its sound could not be read, or "".
    """

    number: int
    name: str
    reference: str
    hypothesis: str
    normalized_reference: str
    normalized_hypothesis: str
    errors: Errors
    problem: str


class Transcription(Task):
    """Whisper on the recordings of `parts`. A training batch is `Windows`, and the loss is the mean over its tokens.

    Attributes:
        transcripts: If it is a list, `score` appends to it.
    """

    pretrained = True
    other_errors = ("character",)
    heldout_samples: int
    transcripts: list[Transcript] | None = None

    def __init__(self, recipe: Recipe, reader: Reader, parts: Parts) -> None:
        self.recipe = recipe
        self.reader = reader
        self.whisper = reader.whisper
        self.parts = {"train": parts.train, "heldout": parts.heldout}
        self.samples = len(parts.train)
        self.heldout_samples = len(parts.heldout)
        self.model_options = parse(ModelOptions, "model_options", recipe.model_options)
        self._trains_language = self.whisper.generation.is_multilingual
        self._at_once = WINDOWS_AT_ONCE[recipe.device]
        self._decoder = Decoder(self.whisper, reader.options.pack)
        self._workers = _make_workers(recipe, reader.options.workers)
        self._reported = {each.problem for each in parts.heldout}
        self._damaged = 0

    def make_model(self) -> nn.Module:
        model = whisper_model.read_model(self.recipe.model.removeprefix(pretrained.PREFIX), may_fetch=False)
        if self.model_options.activation_checkpointing:
            pretrained.checkpoint_activations(model)
        tuning = self.model_options
        return lora.adapted(model, tuning.lora_rank, options=tuning, probe=adapters.sample_logits).train()

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        requests = (self._request("train", chosen.tolist(), is_for_training=True) for chosen in indices)
        for decoded in self._workers.map(self._decoder, requests):
            self._report_damage(decoded, "it is left out")
            windows = decoded.windows or self._substitute(decoded.recordings[0])
            yield _with_language_target(windows) if self._trains_language else windows

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        numbers = torch.arange(len(self.parts[part]))[shard::shards]
        batches = [chosen for chosen in numbers.split(self._at_once) if len(chosen)]
        requests = (self._request(part, chosen.tolist(), is_for_training=False) for chosen in batches)
        for decoded, chosen in zip(self._workers.map(self._decoder, requests), batches, strict=True):
            self._report_damage(decoded, "all its words count as errors")
            yield Scored(chosen, decoded)

    def largest_batch(self, samples: int) -> Batch:
        """Return as many windows as any batch may need, with as many tokens as any of them may have."""
        limits = self.whisper.limits
        train = self.parts["train"]
        tokens = max(map(len, self.reader.all_tokens(train)))
        if not self.reader.options.pack:
            return self._decoder.full(samples, tokens)
        # Any two packed windows together exceed the limit of sound or of tokens, or they would have been joined.
        # So packing needs at most twice as many windows as the recordings fill, and one more.
        share = max(each.seconds for each in train) / limits.seconds + tokens / limits.tokens
        windows = min(samples, ceil(2 * share * samples) + 1)
        return self._decoder.full(windows, min(limits.tokens, samples * tokens))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        logits = model(input_features=batch.features, decoder_input_ids=batch.inputs, use_cache=False).logits
        return _summed_loss(logits, batch.targets) * (batch.weight / len(batch.features))

    def score(self, model: nn.Module, batch: Batch) -> Score:
        decoded: Decoded = batch.decoded
        loss = 0.0
        tokens = 0
        texts: list[str] = []
        if decoded.windows:
            for windows in split(decoded.windows, ceil(len(decoded.windows.features) / self._at_once)):
                encoded = whisper_model.encode(model, windows.features)  # once, for the loss and for the text
                logits = model(encoder_outputs=encoded.output, decoder_input_ids=windows.inputs, use_cache=False).logits
                loss += float(_summed_loss(logits, windows.targets))
                tokens += int((windows.targets != IGNORED).sum())
                texts += self.whisper.transcribe(model, encoded)

        transcripts = list(self._transcripts(batch.numbers.tolist(), decoded, texts))
        if self.transcripts is not None:
            self.transcripts += transcripts
        total = Errors(*map(sum, zip(*(each.errors for each in transcripts), strict=True)))
        among = (total.words, total.characters)
        return Score(loss, total.word_errors, tokens, other_errors=(total.character_errors,), errors_among=among)

    def describe_heldout(self, figures: dict[str, Any]) -> str:
        return f"WER {figures['error_percent']:.2f} %, CER {figures['character_error_percent']:.2f} %"

    def _transcripts(self, numbers: list[int], decoded: Decoded, texts: list[str]) -> Iterator[Transcript]:
        """Compare each recording's transcript with the texts of its windows."""
        start = 0
        for index, recording in enumerate(decoded.recordings):
            end = start + decoded.counts[index]
            reference = recording.utterance.text
            hypothesis = self.whisper.joined(texts[start:end])
            start = end
            said = error_rates.normalized(reference, self.whisper.has_spaces)
            heard = error_rates.normalized(hypothesis, self.whisper.has_spaces)
            errors = error_rates.count(said, heard)
            name = recording.utterance.name
            yield Transcript(numbers[index], name, reference, hypothesis, said, heard, errors, decoded.problems[index])

    def _request(self, part: str, numbers: Iterable[int], is_for_training: bool) -> Request:
        recordings = [self.parts[part][number] for number in numbers]
        return Request(recordings, self.reader.tokens(recordings), is_for_training)

    def _substitute(self, damaged: Recording) -> Windows:
        """Return a batch of another recording, the same every time. If none can be read, the disk is at fault."""
        for number in np.random.default_rng(damaged.digest).integers(self.samples, size=ATTEMPTS).tolist():
            windows = self._decoder[self._request("train", [number], is_for_training=True)].windows
            if windows:
                return windows
        raise DataError(f"{damaged.utterance.name} cannot be read any more, nor can {ATTEMPTS} other recordings")

    def _report_damage(self, decoded: Decoded, consequence: str) -> None:
        """Name each recording once whose damage its header did not show."""
        for problem in filter(None, decoded.problems):
            if problem not in self._reported:
                self._reported.add(problem)
                self._damaged += 1
                say(f"warning: {problem}: {consequence} (this rank has found {self._damaged:,} such so far)")


def _with_language_target(windows: Windows) -> Windows:
    """Add the language token, which follows the start token, to the targets.

    Whisper detects the language by predicting that token, and forgets how if it gets no loss. The held-out loss leaves
    it out, because evaluation is told the language.
    """
    targets = windows.targets.clone()
    targets[:, 0] = windows.inputs[:, 1]
    tokens = int((targets != IGNORED).sum())
    return windows._replace(targets=targets, weight=len(targets) / tokens)


def _summed_loss(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.float().flatten(0, 1), targets.flatten(), ignore_index=IGNORED, reduction="sum")


def _make_workers(recipe: Recipe, count: int | None) -> Workers:
    # Asynchronous learners share a batch counter, so a slow one holds back the batches that it prefetches
    ahead = 1 if ALGORITHMS[recipe.algo].asynchronous else 2
    if count is None:
        windows = max(WINDOWS_AT_ONCE[recipe.device], ceil(recipe.batch_size / environment_size()))
        count = default_workers(recipe.device, windows * WINDOW_BYTES, ahead)
    return Workers(count, ahead, pin=recipe.device == "cuda")
