"""`evaluate` and `predict` for acoustic models."""

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import kaldiio
import torch
from rapidfuzz.distance import Levenshtein
from torch import nn

from benchmarks.asr import decoding
from benchmarks.asr.exporting import TRANSITIONS
from benchmarks.asr.loading import requested
from benchmarks.asr.loading.kaldi import KaldiPart, Stream
from benchmarks.asr.loading.prepared import Prepared, load_array
from benchmarks.asr.loading.writing import UnusableUtterance
from benchmarks.asr.model import AcousticModel
from benchmarks.asr.phones import phone_states_of_senones, phones_of
from benchmarks.asr.recognizer import PhoneRecognizer
from benchmarks.asr.speech_task import Dimensions, SpeechTask, own_network
from benchmarks.asr.targets import COUNTS, UNKNOWN, Targets
from benchmarks.asr.tasks import FRAME_TASKS
from benchmarks.asr.whisper_inference import WhisperModel
from benchmarks.common import inputs
from benchmarks.common.loading.listing import TABLES
from benchmarks.common.options import parse
from benchmarks.common.trained_model import Evaluation, Prediction, Request, TrainedModel, progress
from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage.data_record import count_among
from horovod_dpsgd.training.storage.export import saved_model

SETS = {"valid": "validation", "test": "test"}


class SpeechModel(TrainedModel):
    own_formats = (".ark",)

    def was_trained_on(self, task: Any) -> bool:
        return super().was_trained_on(task) and not task.heldout_has_changed

    def evaluate_task(self, task: Any, learners: Learners, part: str = "heldout") -> Evaluation:
        if task.heldout_has_changed:
            raise DataError(f"{task.recipe.data_dir} lacks the run's held-out part: give the data that it began with")
        self.recipe.data_dir = task.recipe.data_dir  # the training data may have moved
        return self._evaluate(task, learners, part)

    def evaluate_data(self, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
        options = self.recipe.data_options | {"heldout": None}
        recipe = self.recipe.model_copy(update={"data_dir": data_dir or self.recipe.data_dir, "data_options": options})
        scored = split if split and split != "train" else "heldout"
        task = learners.all_or_none(lambda: SpeechTask(recipe, False, self._targets, scored), "reading the data")
        if scored != "heldout" and task.prepared and not task.prepared.manifest.names_heldout_split:
            warn_once(
                f"{recipe.data_dir} does not record which split it holds out. That part is scored, and may not be the "
                f"{split} split: prepare the data again to be sure"
            )
        return self._evaluate(task, learners, "train" if split == "train" else "heldout")

    def _evaluate(self, task: SpeechTask, learners: Learners, part: str) -> Evaluation:
        if part == "train":
            task.levels = {}  # they are of held-out frames
        data, summary, figures, *_ = super().evaluate_task(task, learners, part)
        trained_on = 0
        prepared = task.prepared
        if prepared:
            name = part if part == "train" else prepared.scored
            split = prepared.manifest.heldout_split if name == "heldout" else name
            if split != "train":  # `task.data` describes the training data, which this part is not from
                kind = SETS[split] if prepared.manifest.names_heldout_split else "held-out"
                data = f"the prepared {kind} set, {prepared.manifest.parts[name].utterances:,} utterances"
            if self.record:
                trained_on = count_among(prepared.digests(name), self.record.train.digests)
            unknown = int(prepared.counts(name)[self._targets.outputs_for(prepared) == UNKNOWN].sum())
            if unknown:
                data += f"; loss and frame error leave out {unknown:,} frames in states that the model lacks"
            skipped = sum(prepared.manifest.parts[name].skipped.values())
            if skipped:
                data += f"; {skipped:,} utterances could not be prepared, and are not scored ({name}/skipped.tsv)"
            figures |= {"unknown_frames": unknown, "skipped_utterances": skipped}
            if prepared.manifest.is_from_audio:
                figures |= self._phone_errors(prepared, part, learners)
                summary += f", phone error rate {figures['phone_error_percent']:.2f} % of {figures['phones']:,} phones"
        return Evaluation(data, summary, figures, trained_on=trained_on)

    def _phone_errors(self, prepared: Prepared, name: str, learners: Learners) -> dict[str, float]:
        """Decode every utterance of a part, and compare with the phones of its alignment. Collective."""
        part = getattr(prepared, name)
        phone_states = phone_states_of_senones()[prepared.senones()]
        recognizer = self._make_recognizer()
        errors = 0
        phones = 0
        shard = (part.utterances(rows, learners.rank, learners.size) for rows in (part.frames, part.states))
        with progress(learners, len(part.lengths), "utterance") as advance:
            for frames, states in zip(*shard, strict=True):
                reference = phones_of(phone_states[states])
                errors += Levenshtein.distance(reference, recognizer.recognize(frames))
                phones += len(reference)
                advance(1)
        sums = learners.sum(torch.tensor([errors, phones], dtype=torch.float64))
        return {"phone_error_percent": float(100 * sums[0] / sums[1]), "phones": int(sums[1])}

    def predict(self, request: Request) -> Iterator[Prediction]:
        archive = request.output if request.output and request.output.suffix.lower() == ".ark" else None
        if self._targets.manifest.is_from_audio:
            if archive:
                raise UserError(f"{self.run} was trained on audio, so it gives phones, and no archive by pdf-id")
            return self._recognize(request)
        if not archive:
            raise UserError(f"{self.run} was trained on Kaldi's features: give it such, and --output FILE.ark")
        return self._write_likelihoods(request, archive)

    def _recognize(self, request: Request) -> Iterator[Prediction]:
        recognizer = self._make_recognizer()
        for sample, excerpt in requested.recordings(request):
            try:
                phones = " ".join(recognizer.recognize_file(sample.path, excerpt))
            except DataError as problem:
                request.skip(str(problem))
            else:
                prediction = Prediction({"file": sample.name, "phones": phones}, f"{sample.name}: {phones}")
                yield inputs.with_cells(prediction, sample.cells)

    def _write_likelihoods(self, request: Request, archive: Path) -> Iterator[Prediction]:
        parts = [self._kaldi_part(path) for path in request.paths]
        model = self._make_model()
        if any(part.reads(archive) for part in parts):
            raise UserError(f"{archive} would replace an input: choose another name")
        try:
            with atomic_file(archive) as file:
                for part, name in ((each, key) for each in parts for key in each.tables[0]):
                    try:
                        frames = part.frames(name, self._targets.manifest.streams)
                    except (UnusableUtterance, DataError) as problem:
                        request.skip(f"{name} of {part.folder}: {problem}")
                        continue
                    posteriors = torch.cat(list(decoding.log_posteriors(model, frames)))
                    kaldiio.save_ark(file, {name: decoding.log_likelihoods(posteriors, self._targets.counts)})
                    yield Prediction({"utterance": name}, name)
                if not file.tell():
                    raise DataError(
                        f"no utterance can be used: {self._targets.manifest.describe_features()} are needed"
                    )
        except OSError as error:
            raise UserError(f"cannot write {archive}: {error.strerror}") from error

    def _kaldi_part(self, path: Path) -> KaldiPart:
        """Open a data folder with the streams of training. Another table in it stands for that of the first stream."""
        manifest = self._targets.manifest
        streams = [Stream.of(text) for text in manifest.kaldi_streams]
        lacks_features = path.is_dir() and not (path / streams[0].file).exists()
        is_audio = path.name in requested.KALDI_LISTS or path.name.lower().endswith((*requested.SUFFIXES, *TABLES))
        if lacks_features or (is_audio and path.is_file()):
            raise UserError(
                f"{self.run} was trained on Kaldi's features, and reads no audio: in place of {path}, give it a data "
                f"folder with {streams[0].file}"
            )
        if not path.is_dir() and all(stream.file != path.name for stream in streams):
            streams = [replace(each, file=path.name) if each.file == streams[0].file else each for each in streams]
        return KaldiPart(path if path.is_dir() else path.parent, tuple(streams), manifest.made_by.get("ivectors"), "")

    def _make_model(self) -> nn.Module:
        of_data = {"input": self._targets.manifest.dimension, "states": len(self._targets.counts)}
        if self.recipe.has_model_file:
            return self.built(own_network(self.recipe, **of_data).build)
        dimensions = parse(Dimensions, "model_options", of_data | self.recipe.model_options)
        return self.loaded(AcousticModel(**dict(dimensions)))

    def _make_recognizer(self) -> PhoneRecognizer:
        if (self.files / TRANSITIONS).exists():
            counts = load_array(self.files / TRANSITIONS)
        else:
            counts = decoding.count_transitions(self._training_task("the bigram of phones").prepared)
        return PhoneRecognizer(self._make_model(), self._targets, counts)

    @cached_property
    def _targets(self) -> Targets:
        return Targets.read(self.files) if (self.files / COUNTS).exists() else self._training_task("its states").targets

    def _training_task(self, lacking: str) -> Any:
        """Return the task on the training data, which have what the run has not stored."""
        if self.recipe.synthetic:
            raise DataError(f"{self.run} was trained on synthetic data, so its outputs stand for no states")
        problem = f"{self.run} has not stored {lacking}, and so needs its training data in {self.recipe.data_dir}"
        try:
            task = SpeechTask(self.recipe, may_fetch=False)
        except UserError as error:
            raise DataError(f"{problem}: {error}") from error
        trained_on = saved_model.data_fingerprint(self.run)
        if trained_on and not task.continues(trained_on):
            raise DataError(f"{problem}, which holds other data now")
        return task


MODELS = {**dict.fromkeys(FRAME_TASKS, SpeechModel), "whisper": WhisperModel}
