"""`evaluate` and `predict` for a fine-tuned Whisper."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from benchmarks.asr import pieces, whisper_model
from benchmarks.asr.loading import features, requested, windows
from benchmarks.asr.loading.survey import Recording
from benchmarks.asr.loading.transcribed import DataOptions, Parts, Reader
from benchmarks.asr.transcription import WINDOWS_AT_ONCE, Transcript, Transcription
from benchmarks.asr.whisper_model import Whisper
from benchmarks.common import inputs, lora, pretrained
from benchmarks.common.options import parse
from benchmarks.common.trained_model import Evaluation, Prediction, Request, TrainedModel, progress
from benchmarks.common.wording import say_nothing
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.evaluation import evaluate_together
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.export import model_folder


class Piece(NamedTuple):
    """A part of an input of `predict`.

    Attributes:
        number: That of the input.
        sound: Its samples. Each input begins with a piece that has None, so that a silent one gets a result too.
        text: What Whisper has heard.
        is_complete: False if words may be missing from that text.
    """

    number: int
    sample: inputs.Sample
    sound: np.ndarray | None
    text: str = ""
    is_complete: bool = True


class WhisperModel(TrainedModel):
    """A fine-tuned Whisper. It needs the pretrained one only if it has trained an adapter."""

    @cached_property
    def whisper(self) -> Whisper:
        return Whisper.saved(self.file(model_folder.LOADING, "the description of its model").parent)

    def evaluate_heldout(self, data_dir: Path | None, learners: Learners) -> Evaluation:
        parts = self._recorded_parts(data_dir, learners)
        return self._evaluate(parts.heldout, "held-out recordings of the run", learners)

    def evaluate_named(self, data_dir: Path, learners: Learners) -> Evaluation:
        if self.is_own_place(data_dir) or self._has_moved_to(data_dir, learners):
            return self.evaluate_heldout(data_dir, learners)
        return self.evaluate_data(data_dir, None, learners)

    def evaluate_data(self, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
        if split == "train" and not data_dir:
            train = self._recorded_parts(None, learners).train
            return self._evaluate([each for each in train if each.utterance.text], "training recordings", learners)
        data = self._place(data_dir)
        reader = self._reader(_voice(learners))
        recordings = learners.all_or_none(partial(reader.scored_split, data, split), "reading the data")
        described = f"recordings of the {split} split of {data}" if split else f"recordings of {data}"
        return self._evaluate(recordings, described, learners)

    def _has_moved_to(self, data_dir: Path, learners: Learners) -> bool:
        """Return whether these are the run's data. Scoring all of them might include its training recordings."""
        if self.may_have_moved_to(data_dir):
            with suppress(DataError):  # other data need no training split. `evaluate_data` reports any other problem
                return not self._recorded_parts(data_dir, learners, is_quiet=True).resume_problem
        return False

    def _recorded_parts(self, data_dir: Path | None, learners: Learners, is_quiet: bool = False) -> Parts:
        if not self.record:
            raise DataError(f"{self.run} has no record of its data: name the recordings to score with --split")
        reader = self._reader(say_nothing if is_quiet else _voice(learners))
        return learners.all_or_none(
            partial(reader.recorded_parts, self._place(data_dir), self.record), "reading the data"
        )

    def _place(self, data_dir: Path | None) -> Path:
        place = data_dir or self.recipe.data_dir
        assert place, "the task refuses a recipe without data"
        return place

    def _reader(self, voice: Callable[[str], None]) -> Reader:
        return Reader(parse(DataOptions, "data_options", self.recipe.data_options), self.whisper, voice)

    def _evaluate(self, recordings: list[Recording], described: str, learners: Learners) -> Evaluation:
        task = Transcription(self.recipe, self._reader(say_nothing), Parts([], recordings))
        task.transcripts = []
        model = learners.all_or_none(self._make_model, "making the model")
        with progress(learners, len(recordings), "recording") as advance:
            figures = evaluate_together(model, task, learners, "heldout", advance).figures(task)
        transcripts = sorted(chain.from_iterable(learners.gather(task.transcripts)), key=attrgetter("number"))
        figures |= {
            "words": sum(each.errors.words for each in transcripts),
            "characters": sum(each.errors.characters for each in transcripts),
            "empty_hypotheses": sum(not each.hypothesis for each in transcripts),
            "unreadable": sum(bool(each.problem) for each in transcripts),
        }
        summary = f"{task.describe_heldout(figures)} ({figures['words']:,} words)"
        if figures["empty_hypotheses"]:
            summary += f"; no text for {figures['empty_hypotheses']:,}, of which {figures['unreadable']:,} are damaged"
        digests = np.array([each.digest for each in recordings], np.uint64)
        trained_on = int(earlier_runs.trained_samples(self.run).includes(digests).sum())
        rows = [_row(each) for each in transcripts]
        return Evaluation(f"{len(recordings):,} {described}", summary, figures, trained_on=trained_on, rows=rows)

    def predict(self, request: Request) -> Iterator[Prediction]:
        heard = self._transcribed(self._pieces(request))
        for _, of_input in groupby(heard, attrgetter("number")):
            first, *others = of_input
            text = self.whisper.joined([piece.text for piece in others])
            name = first.sample.name
            if not all(piece.is_complete for piece in others):
                say(f"warning: {name}: words may be missing, because Whisper looped or ran out of tokens")
            prediction = Prediction({"file": name, "recognized_text": text}, f"{name}: {text}")
            yield inputs.with_cells(prediction, first.sample.cells)

    def _pieces(self, request: Request) -> Iterator[Piece]:
        limits = self.whisper.limits
        for number, (sample, excerpt) in enumerate(requested.recordings(request)):
            try:
                blocks = features.read_blocks(sample.path, limits.rate, excerpt)
            except DataError as problem:
                request.skip(str(problem))
                continue
            yield Piece(number, sample, None)
            for sound in pieces.spoken_pieces(blocks, limits.rate, limits.samples):
                yield Piece(number, sample, sound)

    @torch.no_grad()
    def _transcribed(self, waiting: Iterator[Piece]) -> Iterator[Piece]:
        """Yield the pieces with their texts, and without their sound. A batch may span several inputs."""
        model = self._make_model()
        for batch in _batches(waiting, WINDOWS_AT_ONCE[self.recipe.device]):
            sounds = [piece.sound for piece in batch if piece.sound is not None]
            hypotheses = []
            if sounds:
                log_mel = windows.log_mel(self.whisper.processor.feature_extractor, sounds).to(self.recipe.device)
                hypotheses = self.whisper.hypotheses(model, whisper_model.encode(model, log_mel))
            for piece in batch:
                if piece.sound is None:
                    yield piece
                else:
                    heard = hypotheses.pop(0)
                    yield piece._replace(sound=None, text=heard.text, is_complete=heard.is_complete)

    def _make_model(self) -> Any:
        if (self.files / model_folder.MODEL_CONFIG).exists():
            return self.loaded(pretrained.saved_model("AutoModelForSpeechSeq2Seq", self.files))
        name = pretrained.with_saved_base(self.recipe.model, self.files).removeprefix(pretrained.PREFIX)
        return self.loaded(lora.adapted_as_saved(whisper_model.read_model(name, may_fetch=True), self.files))


def _batches(waiting: Iterator[Piece], size: int) -> Iterator[list[Piece]]:
    """Yield consecutive pieces of which `size` have sound, or fewer at the end."""
    batch: list[Piece] = []
    sounds = 0
    for piece in waiting:
        batch.append(piece)
        sounds += piece.sound is not None
        if sounds == size:
            yield batch
            batch = []
            sounds = 0
    yield batch


def _row(transcript: Transcript) -> dict[str, str | int | float]:
    row = transcript._asdict() | transcript.errors._asdict()
    del row["number"], row["errors"]
    return row


def _voice(learners: Learners) -> Callable[[str], None]:
    return say if learners.rank == 0 else say_nothing
