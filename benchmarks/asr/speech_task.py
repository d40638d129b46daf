"""Classification of speech frames by tied state, with the paper's acoustic model and prepared speech."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.asr import exporting
from benchmarks.asr.levels import levels
from benchmarks.asr.model import AcousticModel
from benchmarks.asr.prepared import Prepared, SubSequences
from benchmarks.options import Options, parse
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.training import Batch, Recipe, Score, Task

EVALUATION_LOGITS = {"cpu": 2**23, "cuda": 2**27}  # in a held-out batch: 32 MB, 512 MB
SYNTHETIC_INPUT, SYNTHETIC_STATES = 120, 5_000  # unless the recipe sets them
SYNTHETIC_SAMPLES = {"swb300": 4_000_000, "swb2000": 30_000_000}  # Section 4.2; other tasks have 50,000
HOURS = {"swb300": 300, "swb2000": 2000}  # Section 4.2
SYNTHETIC_HELDOUT = 200


class DataOptions(Options):
    """A recipe's data_options.

    unroll: frames in a sub-sequence; heldout: evaluate on this many held-out ones, evenly spread (default: all).
    """

    unroll: int = Field(21, gt=0)
    heldout: int | None = Field(None, gt=0)


class Dimensions(Options):
    """A recipe's model_options: the arguments of `AcousticModel`."""

    input: int = Field(ge=1)
    states: int = Field(ge=2)
    layers: int = Field(6, ge=1)
    cells: int = Field(1024, ge=2, multiple_of=2)
    bottleneck: int | None = Field(256, ge=1)


class SpeechTask(Task):
    """Classify each frame of speech by its tied state.

    A sample is a sub-sequence of frames, and a batch has frames [B, T, D] and states [B, T]. Loss and error are means
    over frames. If it is known which states are silence, frames of speech are also scored separately. `levels` holds
    the losses of guessing by frequency on the evaluated frames.

    model: "bilstm". model_options: layers, cells, bottleneck, states and input, as in `AcousticModel`. The defaults of
    states and input are those of the data.
    """

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        self.options = parse(DataOptions, "data_options", recipe.data_options)
        if recipe.model != "bilstm":
            raise RecipeError(f"task {recipe.task} supports only the model bilstm")
        self.recipe = recipe
        self.train: SubSequences | RandomSpeech
        self.heldout: SubSequences | RandomSpeech
        self.silence: Tensor | None = None  # whether each state is silence, bool [K]
        self.levels: dict[str, float] = {}
        self.prepared: Prepared | None = None
        if recipe.synthetic:
            self._use_synthetic()
        else:
            self._use_prepared()
        self.samples = len(self.train)

    def _use_synthetic(self) -> None:
        self._choose_model(input=SYNTHETIC_INPUT, states=SYNTHETIC_STATES)
        sizes = self.options.unroll, self.dimensions.input, self.classes
        samples = SYNTHETIC_SAMPLES.get(self.recipe.task, 50_000)
        self.train, self.heldout = (RandomSpeech(count, *sizes) for count in (samples, SYNTHETIC_HELDOUT))
        self.data = "synthetic speech"
        self._choose_heldout()

    def _use_prepared(self) -> None:
        if self.recipe.data_dir is None:
            raise DataError(
                f"task {self.recipe.task} needs --data-dir DIR, made by benchmarks/asr/prepare.py (or --synthetic)"
            )
        folder = self.recipe.data_dir / self.recipe.task  # if the folder holds several data sets
        self.prepared = prepared = Prepared(folder if folder.is_dir() else self.recipe.data_dir)
        manifest = prepared.manifest
        hours, expected = manifest.parts["train"].hours, HOURS.get(self.recipe.task, 0)
        if hours < expected / 2:  # so that results on other speech are not reported under its name
            raise DataError(
                f"{prepared.folder} has {hours:.3g} hours to train on, but {self.recipe.task} has {expected}: is it "
                f"another data set? (task speech accepts any; DIR/{self.recipe.task} is used if it exists)"
            )
        self._choose_model(input=manifest.dimension, states=manifest.states)
        features, states = self.dimensions.input, self.classes
        if features != manifest.dimension:
            streams = ", ".join(f"{name} {dimension}" for name, dimension in manifest.streams.items())
            raise RecipeError(f"model_options.input: {features}, but the data have {manifest.dimension} ({streams})")
        if states < manifest.states:
            raise RecipeError(f"model_options.states: {states}, but the data have {manifest.states}")
        train, heldout = (SubSequences(part, self.options.unroll) for part in (prepared.train, prepared.heldout))
        if not len(train) or not len(heldout):
            raise DataError(f"{prepared.folder} has no utterance of {self.options.unroll} frames in one of its parts")
        if manifest.silence is not None:
            self.silence = torch.zeros(self.classes, dtype=torch.bool)
            self.silence[manifest.silence] = True
            self.groups = ("speech",)
        self.data = f"{manifest.data}, {len(train):,} x {self.options.unroll} frames, {manifest.states:,} tied states"
        self.train, self.heldout = train, heldout
        self._choose_heldout()
        evaluated = heldout.counts(self.chosen_heldout, manifest.states)
        self.levels = levels(prepared.counts("train"), evaluated, manifest.silence)

    def _choose_model(self, **of_data: int) -> None:
        self.dimensions = parse(Dimensions, "model_options", of_data | self.recipe.model_options)
        self.classes = self.dimensions.states

    def _choose_heldout(self) -> None:
        available = len(self.heldout)
        self.heldout_samples = wanted = min(self.options.heldout or available, available)
        self.chosen_heldout = np.arange(wanted) * available // wanted
        if wanted < available:
            self.data += f"; {wanted:,} of {available:,} held out"

    def make_model(self) -> nn.Module:
        return AcousticModel(**dict(self.dimensions))

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        exporting.save_files(self.prepared, folder)
        return {key: key for key in model.state_dict()}

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        return exporting.loading_code(dict(self.dimensions), self.options.unroll, self.prepared)

    # ---- data ----

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        for chosen in indices:
            yield tuple(map(torch.from_numpy, self.train.take(chosen.numpy())))

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        batch = max(1, EVALUATION_LOGITS[self.recipe.device] // (self.options.unroll * self.classes))
        if part == "train":
            source, chosen = self.train, np.arange(self.samples)
            batch = min(batch, self.recipe.samples_at_once(shards))  # for gradients, which need more memory
        else:
            source, chosen = self.heldout, self.chosen_heldout
        local = chosen[shard::shards]
        for at in range(0, len(local), batch):
            yield tuple(map(torch.from_numpy, source.take(local[at : at + batch])))

    # ---- loss ----

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        frames, states = batch
        return F.cross_entropy(model(frames).flatten(0, 1), states.flatten())

    def score(self, model: nn.Module, batch: Batch) -> Score:
        frames, states = batch
        logits, states = model(frames).float().flatten(0, 1), states.flatten()
        losses = F.cross_entropy(logits, states, reduction="none")
        wrong = logits.argmax(1) != states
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
