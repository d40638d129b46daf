"""Supply the data, model and loss of the paper's speech experiments, which classify each frame by its tied state."""

import hashlib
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
from benchmarks.common.options import Options, parse
from benchmarks.common.own_network import OwnNetwork
from benchmarks.common.wording import say_nothing
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch, Recipe, Score
from horovod_dpsgd.training.recorded_task import ChecksummedTask
from horovod_dpsgd.training.storage.data_record import DataRecord, Part

EVALUATION_LOGITS = {"cpu": 2**23, "cuda": 2**27}  # in a held-out batch: 32 MB, 512 MB
SYNTHETIC_INPUT = 120  # unless the recipe sets model_options.input
SYNTHETIC_STATES = 5_000  # unless the recipe sets model_options.states
SYNTHETIC_SAMPLES = {"swb300": 4_000_000, "swb2000": 30_000_000}  # Section 4.2; other tasks have 50,000
HOURS = {"swb300": 300, "swb2000": 2000}  # Section 4.2
SYNTHETIC_HELDOUT = 200
COMPARED = 1000  # sub-sequences of each part that hosts read to compare their data


class DataOptions(Options):
    """The `data_options` of a speech recipe. Phone states and masks need speech that was prepared from audio.

    Attributes:
        unroll: The number of frames in a sub-sequence.
        heldout: Evaluate on this many held-out sub-sequences, evenly spread (default: all).
        interim_samples: The held-out sub-sequences in an evaluation during training (null: as in the final one).
        targets: Classify frames by tied state, or by phone state (phones.py).
        frequency_mask: In training, hide two bands of up to this many mel bins, as SpecAugment does.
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
    sizes = {"input": input, "states": states}
    return OwnNetwork(recipe, sizes, torch.zeros(frames, input), (frames, states), outputs="states")


class SpeechTask(ChecksummedTask):
    """Classify each frame of speech by its tied state.

    A sample is a sub-sequence of frames, and a batch has frames [B, T, D] and states [B, T]. Loss and error are means
    over frames. If it is known which states are silence, frames of speech are also scored separately.

    Args:
        recipe: The run's recipe. Its `model_options` are the arguments of `AcousticModel`, of which `input` and
            `states` default to those of the data.
        may_fetch: Whether this rank prints remarks. One rank of each host does.
        targets: The states of a trained model, to score it on other data. Frames in states that it lacks are left out.
        split: The split of these data to score.
    """

    train: SubSequences | RandomSpeech
    heldout: SubSequences | RandomSpeech
    prepared: Prepared | None = None  # None for synthetic speech
    own_network: OwnNetwork | None = None  # if the model is FILE.py:NAME
    silence: Tensor | None = None  # whether each state is silence, bool [K]
    heldout_has_changed = False  # since the run began
    _outputs: np.ndarray  # the model's output for each state of the data

    def __init__(
        self, recipe: Recipe, may_fetch: bool = True, targets: Targets | None = None, split: str = "heldout"
    ) -> None:
        self.recipe = recipe
        self.options = parse(DataOptions, "data_options", recipe.data_options)
        if recipe.model != "bilstm" and not recipe.has_model_file:
            raise RecipeError(f"task {recipe.task} supports only the model bilstm, or your own as FILE.py:NAME")
        self.targets = targets
        self.levels: dict[str, float] = {}  # the losses of guessing by frequency, on the evaluated frames
        if recipe.synthetic:
            self._load_synthetic()
        else:
            self._load_prepared(split)
        self.samples = len(self.train)

        remark = say if may_fetch else say_nothing
        limit = self.options.interim_samples
        self.interim_samples = interim.size(recipe, limit, len(self.chosen_heldout), "sub-sequences", remark)

        self.record = DataRecord.load(recipe.stored_run)
        if self.record and self.prepared and self.record.heldout.digests.size:
            self.heldout_has_changed = not np.array_equal(self.record.heldout.digests, self.prepared.digests("heldout"))
        if self.heldout_has_changed:
            remark(f"warning: {recipe.data_dir} holds out other utterances than the run began with")

    def save_data_record(self, folder: Path) -> None:
        prepared = self.prepared
        if not prepared or self.record:
            return
        manifest = prepared.manifest
        no_names = np.empty(0, bytes)  # utterances are recognized by their digests alone
        no_labels = np.empty(0, np.int64)
        train = Part("train", manifest.data, no_names, no_labels, prepared.digests("train"))
        heldout = Part(manifest.heldout_split, manifest.data, no_names, no_labels, prepared.digests("heldout"))
        DataRecord((), train, heldout).save(folder)

    def checksum_of_contents(self) -> str:
        """Cover everything that the data were prepared from, but only some of the frames, which may fill a terabyte."""
        if not self.prepared:
            return ""
        checksum = hashlib.sha256()
        for name, stored in (("train", self.prepared.train), (self.prepared.scored, self.prepared.heldout)):
            part = SubSequences(stored, self.options.unroll)  # a subclass may have wrapped its own in random masking
            checksum.update(self.prepared.manifest.parts[name].inputs.encode())
            frames, states = part.take(interim.evenly_spread(COMPARED, len(part)))
            checksum.update(frames.tobytes())
            checksum.update(states.tobytes())
        return checksum.hexdigest()

    # ---- loading ----

    def _load_synthetic(self) -> None:
        states = PHONE_STATES if self.options.targets == "phone-states" else SYNTHETIC_STATES
        self._choose_model(input=SYNTHETIC_INPUT, states=states)
        samples = SYNTHETIC_SAMPLES.get(self.recipe.task, 50_000)
        self.train = RandomSpeech(samples, self.options.unroll, self.dimensions.input, self.classes)
        self.heldout = RandomSpeech(SYNTHETIC_HELDOUT, self.options.unroll, self.dimensions.input, self.classes)
        self.data = "synthetic speech"
        self._outputs = np.arange(self.classes)
        self._choose_heldout()

    def _load_prepared(self, split: str) -> None:
        prepared = self._open_prepared(split)
        targets = self.targets or Targets.of(prepared, self.options.targets == "phone-states")
        self.prepared = prepared
        self.holds_out_test_split = prepared.manifest.heldout_split == "test"
        self.targets = targets
        self._outputs = targets.outputs_for(prepared)
        if self.options.frequency_mask and not prepared.manifest.is_from_audio:
            raise RecipeError("the mel bins of Kaldi's features are unknown: --set data_options.frequency_mask=0")

        used_states = len(targets.counts)
        self._choose_model(input=prepared.manifest.dimension, states=used_states)
        self._check_model_fits(prepared, used_states)
        if targets.silence is not None:
            self.silence = torch.zeros(self.classes, dtype=torch.bool)
            self.silence[targets.silence] = True
            self.groups = ("speech",)

        unroll = self.options.unroll
        self.train = SubSequences(prepared.train, unroll)
        self.heldout = SubSequences(prepared.heldout, unroll)
        if not len(self.train) or not len(self.heldout):
            raise DataError(f"{prepared.folder} has no utterance of {unroll} frames in one of its parts")
        kind = self.options.targets.replace("-", " ")
        self.data = f"{prepared.manifest.data}, {len(self.train):,} x {unroll} frames, {used_states:,} {kind}"

        self._choose_heldout()
        frames_by_state = self.heldout.counts(self.chosen_heldout, len(self._outputs))
        frames_by_output = merge_counts(frames_by_state, self._outputs, used_states)
        if not frames_by_output.any():
            raise DataError(f"the model has none of the held-out states of {prepared.folder}")
        self.levels = levels(targets.counts, frames_by_output, targets.silence)

    def _open_prepared(self, split: str) -> Prepared:
        """Open the folder that `prepare.py` has written for this task."""
        task = self.recipe.task
        if self.recipe.data_dir is None:
            raise DataError(f"task {task} needs --data-dir DIR, made by benchmarks/asr/prepare.py (or --synthetic)")
        folder = self.recipe.data_dir
        if (folder / task).is_dir():  # the folder holds several data sets
            folder = folder / task
        prepared = Prepared(folder, split)

        hours = prepared.manifest.parts["train"].hours
        expected = HOURS.get(task, 0)
        if hours < expected / 2 and not self.targets:  # so that results on other speech are not reported under its name
            raise DataError(
                f"{prepared.folder} has {hours:.3g} hours to train on, but {task} has {expected}: is it "
                f"another data set? (task speech accepts any; DIR/{task} is used if it exists)"
            )
        return prepared

    def _check_model_fits(self, prepared: Prepared, used_states: int) -> None:
        """Raise RecipeError if the `model_options` set an input or an output that does not fit the data."""
        manifest = prepared.manifest
        features = self.dimensions.input
        if features != manifest.dimension:
            streams = ", ".join(f"{name} {dimension}" for name, dimension in manifest.streams.items())
            raise RecipeError(f"model_options.input: {features}, but the data have {manifest.dimension} ({streams})")
        if self.classes < used_states:
            raise RecipeError(f"model_options.states: {self.classes}, but the data have {used_states}")

    def _choose_heldout(self) -> None:
        available = len(self.heldout)
        self.chosen_heldout = interim.evenly_spread(self.options.heldout, available)
        self.heldout_samples = len(self.chosen_heldout)
        if self.heldout_samples < available:
            self.data += f"; {self.heldout_samples:,} of {available:,} held out"

    # ---- model ----

    def _choose_model(self, input: int, states: int) -> None:
        """Set the model's dimensions: those of the data, unless the `model_options` set others."""
        dimensions = {"input": input, "states": states}
        if self.recipe.has_model_file:  # the `model_options` are then that network's arguments
            self.own_network = own_network(self.recipe, input, states)
        else:
            dimensions |= self.recipe.model_options
        self.dimensions = parse(Dimensions, "model_options", dimensions)
        self.classes = self.dimensions.states

    def make_model(self) -> nn.Module:
        if self.own_network:
            return self.own_network.make()
        return AcousticModel(**dict(self.dimensions))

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
            frames, states = self.train.take(chosen.numpy())
            yield self._batch(frames, states)

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        batch_size = max(1, EVALUATION_LOGITS[self.recipe.device] // (self.options.unroll * self.classes))
        source = self.train if part == "train" else self.heldout
        for indices in interim.shard_indices(self, self.recipe, self.chosen_heldout, part, shard, shards, batch_size):
            frames, states = source.take(indices)
            yield self._batch(frames, states)

    def _batch(self, frames: np.ndarray, states: np.ndarray) -> Batch:
        return torch.from_numpy(frames), torch.from_numpy(self._outputs[states])

    # ---- loss ----

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        frames, states = batch
        stack = self.dimensions.stack
        if model.training and 1 < stack <= self.options.unroll:
            start = int(torch.randint(stack, ()))  # so that each epoch stacks other frames together
            length = self.options.unroll - stack + 1
            frames = frames.narrow(1, start, length)
            states = states.narrow(1, start, length)
        if model.training and self.options.frequency_mask:
            frames = mask_frequencies(frames, self.options.frequency_mask)
        return F.cross_entropy(model(frames).flatten(0, 1), states.flatten())

    def score(self, model: nn.Module, batch: Batch) -> Score:
        frames, states = batch
        logits = model(frames).float().flatten(0, 1)
        states = states.flatten()
        known = states != UNKNOWN
        losses = F.cross_entropy(logits, states, reduction="none")[known]
        wrong = (logits.argmax(1) != states)[known]
        score = Score(float(losses.double().sum()), float(wrong.sum()), len(losses))
        if self.silence is None:
            return score

        is_speech = ~self.silence.to(states.device)[states[known]]
        of_speech = Score(
            float(losses[is_speech].double().sum()), float(wrong[is_speech].sum()), float(is_speech.sum())
        )
        return score._replace(groups=(of_speech,))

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
    starts = (torch.rand(widths.shape, device=device) * (mels + 1 - widths)).long()
    bins = torch.arange(frames.shape[2], device=device) % mels
    in_band = (bins >= starts) & (bins < starts + widths)  # [B, 2 bands, 3 * mel bins]
    return frames.masked_fill(in_band.any(1, keepdim=True), 0)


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
