"""Classification of speech frames by tied state, with the paper's acoustic model and prepared speech."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.asr import exporting
from benchmarks.asr.levels import levels
from benchmarks.asr.loading.prepared import Prepared, SubSequences
from benchmarks.asr.model import AcousticModel
from benchmarks.asr.phones import PHONE_STATES
from benchmarks.asr.targets import COUNTS, UNKNOWN, Targets, merge_counts
from benchmarks.common import interim
from benchmarks.common.loading.data_record import DataRecord, Part
from benchmarks.common.options import Options, parse
from benchmarks.common.own_network import OwnNetwork
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch, Recipe, Score, Task

EVALUATION_LOGITS = {"cpu": 2**23, "cuda": 2**27}  # in a held-out batch: 32 MB, 512 MB
# unless the recipe sets them
SYNTHETIC_INPUT = 120
SYNTHETIC_STATES = 5_000
SYNTHETIC_SAMPLES = {"swb300": 4_000_000, "swb2000": 30_000_000}  # Section 4.2; other tasks have 50,000
HOURS = {"swb300": 300, "swb2000": 2000}  # Section 4.2
SYNTHETIC_HELDOUT = 200


class DataOptions(Options):
    """A recipe's data_options.

    unroll: frames in a sub-sequence; heldout: evaluate on this many held-out ones, evenly spread (default: all);
    targets: classify frames by tied state, or by phone state (phones.py); frequency_mask: in training, hide two bands
    of up to this many mel bins, as SpecAugment does. Phone states and masks need speech that was prepared from audio.
    interim_samples: the held-out sub-sequences in an evaluation during training (null: as in the final one).
    """

    unroll: int = Field(21, gt=0)
    heldout: int | None = Field(None, gt=0)
    interim_samples: int | None = Field(20_000, gt=0)
    targets: Literal["tied-states", "phone-states"] = "tied-states"
    frequency_mask: int = Field(0, ge=0, le=20)


class Dimensions(Options):
    """A recipe's model_options: the arguments of `AcousticModel`."""

    input: int = Field(ge=1)
    states: int = Field(ge=2)
    layers: int = Field(6, ge=1)
    cells: int = Field(1024, ge=2, multiple_of=2)
    bottleneck: int | None = Field(256, ge=1)
    stack: int = Field(1, ge=1)
    dropout: float = Field(0.0, ge=0, lt=1)


def own_network(recipe: Recipe, input: int, states: int) -> OwnNetwork:
    """Return the network of a recipe whose model is FILE.py:NAME."""
    frames = parse(DataOptions, "data_options", recipe.data_options).unroll
    return OwnNetwork(recipe, {"input": input, "states": states}, torch.zeros(frames, input), (frames, states))


class SpeechTask(Task):
    """Classify each frame of speech by its tied state.

    A sample is a sub-sequence of frames, and a batch has frames [B, T, D] and states [B, T]. Loss and error are means
    over frames. If it is known which states are silence, frames of speech are also scored separately. `levels` holds
    the losses of guessing by frequency on the evaluated frames.

    model: "bilstm". model_options: the arguments of `AcousticModel`. The defaults of states and input are those of the
    data. targets: those of a trained model, to score it on other data. Frames in states that it lacks are left out.
    split: the split of these data to score.
    """

    def __init__(
        self, recipe: Recipe, may_fetch: bool = True, targets: Targets | None = None, split: str = "heldout"
    ) -> None:
        self.options = parse(DataOptions, "data_options", recipe.data_options)
        if recipe.model != "bilstm" and not recipe.has_model_file:
            raise RecipeError(f"task {recipe.task} supports only the model bilstm, or your own as FILE.py:NAME")
        self.recipe = recipe
        self.train: SubSequences | RandomSpeech
        self.heldout: SubSequences | RandomSpeech
        self.silence: Tensor | None = None  # whether each state is silence, bool [K]
        self.levels: dict[str, float] = {}
        self.prepared: Prepared | None = None
        self.targets = targets
        if recipe.synthetic:
            self._use_synthetic()
        else:
            self._use_prepared(split)
        self.samples = len(self.train)
        remark = say if may_fetch else lambda _line: None
        if "unbounded_evaluations" not in recipe.legacy:
            limit = self.options.interim_samples
            heldout = len(self.chosen_heldout)
            self.interim_samples = interim.size(recipe, limit, heldout, "sub-sequences", remark)
        self.record = DataRecord.load(recipe.stored_run)
        self.heldout_has_changed = False
        if self.record and self.prepared and self.record.heldout.digests.size:
            self.heldout_has_changed = not np.array_equal(self.record.heldout.digests, self.prepared.digests("heldout"))
        if self.heldout_has_changed:
            remark(f"warning: {recipe.data_dir} holds out other utterances than the run began with")

    def save_data_record(self, folder: Path) -> None:
        if (prepared := self.prepared) and not self.record:
            train, heldout = (
                Part(split, prepared.manifest.data, np.empty(0, bytes), np.empty(0, np.int64), prepared.digests(part))
                for part, split in (("train", "train"), ("heldout", prepared.manifest.heldout_split))
            )
            DataRecord((), train, heldout).save(folder)

    def _use_synthetic(self) -> None:
        states = PHONE_STATES if self.options.targets == "phone-states" else SYNTHETIC_STATES
        self._choose_model(input=SYNTHETIC_INPUT, states=states)
        sizes = self.options.unroll, self.dimensions.input, self.classes
        samples = SYNTHETIC_SAMPLES.get(self.recipe.task, 50_000)
        self.train, self.heldout = (RandomSpeech(count, *sizes) for count in (samples, SYNTHETIC_HELDOUT))
        self.data = "synthetic speech"
        self._outputs: np.ndarray = np.arange(self.classes)  # the model's output for each state of the data
        self._choose_heldout()

    def _use_prepared(self, split: str) -> None:
        if self.recipe.data_dir is None:
            raise DataError(
                f"task {self.recipe.task} needs --data-dir DIR, made by benchmarks/asr/prepare.py (or --synthetic)"
            )
        folder = self.recipe.data_dir / self.recipe.task  # if the folder holds several data sets
        self.prepared = prepared = Prepared(folder if folder.is_dir() else self.recipe.data_dir, split)
        manifest = prepared.manifest
        hours = manifest.parts["train"].hours
        expected = HOURS.get(self.recipe.task, 0)
        if hours < expected / 2 and not self.targets:  # so that results on other speech are not reported under its name
            raise DataError(
                f"{prepared.folder} has {hours:.3g} hours to train on, but {self.recipe.task} has {expected}: is it "
                f"another data set? (task speech accepts any; DIR/{self.recipe.task} is used if it exists)"
            )
        self.targets = targets = self.targets or Targets.of(prepared, self.options.targets == "phone-states")
        self._outputs, used = targets.outputs_for(prepared), len(targets.counts)
        if self.options.frequency_mask and not manifest.is_from_audio:
            raise RecipeError("the mel bins of Kaldi's features are unknown: --set data_options.frequency_mask=0")
        self._choose_model(input=manifest.dimension, states=used)
        features = self.dimensions.input
        states = self.classes
        if features != manifest.dimension:
            streams = ", ".join(f"{name} {dimension}" for name, dimension in manifest.streams.items())
            raise RecipeError(f"model_options.input: {features}, but the data have {manifest.dimension} ({streams})")
        if states < used:
            raise RecipeError(f"model_options.states: {states}, but the data have {used}")
        train, heldout = (SubSequences(part, self.options.unroll) for part in (prepared.train, prepared.heldout))
        if not len(train) or not len(heldout):
            raise DataError(f"{prepared.folder} has no utterance of {self.options.unroll} frames in one of its parts")
        if targets.silence is not None:
            self.silence = torch.zeros(self.classes, dtype=torch.bool)
            self.silence[targets.silence] = True
            self.groups = ("speech",)
        kind = self.options.targets.replace("-", " ")
        self.data = f"{manifest.data}, {len(train):,} x {self.options.unroll} frames, {used:,} {kind}"
        self.train = train
        self.heldout = heldout
        self._choose_heldout()
        evaluated = merge_counts(heldout.counts(self.chosen_heldout, len(self._outputs)), self._outputs, used)
        if not evaluated.any():
            raise DataError(f"the model has none of the held-out states of {prepared.folder}")
        self.levels = levels(targets.counts, evaluated, targets.silence)

    def _choose_model(self, **of_data: int) -> None:
        self.own_network = own_network(self.recipe, **of_data) if self.recipe.has_model_file else None
        options = {} if self.own_network else self.recipe.model_options
        self.dimensions = parse(Dimensions, "model_options", of_data | options)
        self.classes = self.dimensions.states

    def _choose_heldout(self) -> None:
        available = len(self.heldout)
        self.chosen_heldout = interim.evenly_spread(self.options.heldout, available)
        self.heldout_samples = wanted = len(self.chosen_heldout)
        if wanted < available:
            self.data += f"; {wanted:,} of {available:,} held out"

    def make_model(self) -> nn.Module:
        return self.own_network.make() if self.own_network else AcousticModel(**dict(self.dimensions))

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        exporting.save_files(self.prepared, self.targets, folder, self.own_network)
        return {key: key for key in model.state_dict()}

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        return exporting.loading_code(dict(self.dimensions), self.options.unroll, self.targets, self.own_network)

    def check_init_from(self, folder: Path) -> None:
        if not (self.prepared and self.targets and (folder / COUNTS).exists()):
            return  # synthetic data, or a run that has not stored its states
        if not np.array_equal(Targets.read(folder).outputs_for(self.prepared), self._outputs):
            raise DataError(
                f"init_from: the outputs of {folder.parent} stand for other states than this run's (with "
                "data_options.targets=phone-states they are the same for all audio)"
            )

    # ---- data ----

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        for chosen in indices:
            yield self._batch(*self.train.take(chosen.numpy()))

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        batch = max(1, EVALUATION_LOGITS[self.recipe.device] // (self.options.unroll * self.classes))
        if part == "train":
            source = self.train
            chosen = np.arange(self.samples)
            batch = min(batch, self.recipe.samples_at_once(shards))  # for gradients, which need more memory
        else:
            source = self.heldout
            chosen = self.chosen_heldout
        if part == "interim":
            chosen = chosen[interim.evenly_spread(self.interim_samples, len(chosen))]
        local = chosen[shard::shards]
        for at in range(0, len(local), batch):
            yield self._batch(*source.take(local[at : at + batch]))

    def _batch(self, frames: np.ndarray, states: np.ndarray) -> Batch:
        return torch.from_numpy(frames), torch.from_numpy(self._outputs[states])

    # ---- loss ----

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        frames, states = batch
        if 1 < (stack := self.dimensions.stack) <= self.options.unroll and model.training:
            first = int(torch.randint(stack, ()))  # so that each epoch stacks other frames together
            frames, states = (each.narrow(1, first, self.options.unroll - stack + 1) for each in batch)
        if self.options.frequency_mask and model.training:
            frames = mask_frequencies(frames, self.options.frequency_mask)
        return F.cross_entropy(model(frames).flatten(0, 1), states.flatten())

    def score(self, model: nn.Module, batch: Batch) -> Score:
        frames, states = batch
        logits = model(frames).float().flatten(0, 1)
        states = states.flatten()
        losses = F.cross_entropy(logits, states, reduction="none")
        wrong = logits.argmax(1) != states
        known = states != UNKNOWN
        losses = losses[known]
        wrong = wrong[known]
        states = states[known]
        everything = Score(float(losses.double().sum()), float(wrong.sum()), len(states))
        if self.silence is None:
            return everything
        speech = ~self.silence.to(states.device)[states]
        return everything._replace(
            groups=(Score(float(losses[speech].double().sum()), float(wrong[speech].sum()), float(speech.sum())),)
        )

    def heldout_figures(self, loss: float) -> dict[str, float]:
        """Return the losses of guessing by frequency.

        A model has learned phonetics only if it beats the baselines that are told which frames are silence.
        """
        return self.levels

    def describe_heldout(self, figures: dict[str, Any]) -> str:
        """Put the frames of speech first: a model that only ever says "silence" gets many of the others right."""
        if not figures.get("groups"):
            return f"frame error {figures['error_percent']:.2f} %"
        speech = figures["groups"]["speech"]["error_percent"]
        return f"error on frames of speech {speech:.2f} %, on all frames {figures['error_percent']:.2f} %"


def mask_frequencies(frames: Tensor, widest: int) -> Tensor:
    """Set two random bands of each sequence [B, T, 3 * mel bins] to 0, the mean, in the energies and in both deltas."""
    mels = frames.shape[2] // 3
    device = frames.device
    widths = torch.randint(widest + 1, (len(frames), 2, 1), device=device)
    firsts = (torch.rand(widths.shape, device=device) * (mels + 1 - widths)).long()
    bins = torch.arange(frames.shape[2], device=device) % mels
    return frames.masked_fill(((bins >= firsts) & (bins < firsts + widths)).any(1, keepdim=True), 0)


class RandomSpeech:
    """Random frames in the shapes of a task, to measure speed: `samples` sub-sequences, of which `DISTINCT` differ.

    The states are a fixed linear function of the frames, so they can be learned. Both parts have the same data.
    """

    DISTINCT = 200
    USED_STATES = 1_000  # enough to have something to learn

    def __init__(self, samples: int, length: int, dimension: int, states: int) -> None:
        rng = np.random.default_rng(0)
        self.samples = samples
        self.frames = rng.standard_normal((self.DISTINCT, length, dimension), np.float32)
        rule = rng.standard_normal((dimension, min(states, self.USED_STATES)), np.float32)
        self.states = (self.frames @ rule).argmax(2)

    def __len__(self) -> int:
        return self.samples

    def take(self, numbers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        chosen = numbers % self.DISTINCT
        return self.frames[chosen], self.states[chosen]
