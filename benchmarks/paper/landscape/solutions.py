"""Solutions of training runs in one loss landscape: the mean weights w_a of checkpoints, with the runs' own task."""

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from benchmarks import tasks
from benchmarks.paper.landscape.objective import Objective
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.hardware import use_device
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.state import with_metadata
from horovod_dpsgd.system.files import sha256
from horovod_dpsgd.training import Batch, Recipe, Task
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.startup.cli import make_task
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.checkpoints import checkpoint, script_checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, folders
from horovod_dpsgd.training.storage.checkpoints.script_checkpoint import ScriptCheckpoint
from horovod_dpsgd.training.storage.run_log import CONFIG
from horovod_dpsgd.training.task import to_device

LANDSCAPE = ("task", "model", "model_options", "data_options", "synthetic")  # recipe keys that determine the landscape

Checkpoint = Manifest | ScriptCheckpoint  # of a fixed group, or of an elastic job


@dataclass(frozen=True)
class TrainedRun:
    """A run whose newest checkpoint is a solution in the landscape.

    Attributes:
        name: The name of its folder, which must be unique among the runs.
    """

    name: str
    folder: Path
    recipe: Recipe
    newest: Checkpoint

    @property
    def learners(self) -> int:
        """The number of learners. An elastic run records it at its end, and counts as one learner until then."""
        if isinstance(self.newest, Manifest):
            return self.newest.world_size
        result = run_folder.read_result(self.folder)
        return int(result.get("learners", 1) * result.get("ranks_per_learner", 1))

    @property
    def label(self) -> str:
        """Return a label such as "dpsgd, complete: NAME"."""
        topology = f", {self.recipe.topology}" if self.recipe.algo in ("dpsgd", "adpsgd") else ""
        return f"{self.recipe.algo}{topology}: {self.name}"

    def checkpoints(self) -> list[Manifest]:
        """Return all intact checkpoints, in the order of steps. Raises UserError for an elastic run."""
        if isinstance(self.newest, ScriptCheckpoint):
            raise UserError(f"{self.folder} is an elastic run, which does not keep the spread of its learners' weights")
        manifests = []
        for folder in reversed(folders(self.folder / "checkpoints")):
            with suppress(ValueError):
                manifest = Manifest.read(folder)
                if manifest.damage() is None:
                    manifests.append(manifest)
        return manifests


class Landscape:
    """The loss on training samples, as a function of the weights, and the runs of its task and model.

    Args:
        samples: Number of training samples used.
        at_once: Batch size. The model is in evaluation mode, and samples are not augmented (Li et al. 2018).
    """

    def __init__(self, runs: list[TrainedRun], task: Task, device: str, samples: int, at_once: int) -> None:
        self.runs = runs
        self.task = task
        self.device = device
        self.model = task.make_model().to(device).eval()
        batches = list(self._sample(samples, at_once))
        self.objective = Objective(self.model, partial(task.loss, self.model), batches)
        self._cached: tuple[Checkpoint | None, dict[str, Tensor]] = None, {}  # only the last: models may be large

    def run(self, name: str) -> TrainedRun:
        return next(run for run in self.runs if run.name == name)

    def enter(self, saved: Checkpoint) -> Tensor:
        """Load a checkpoint's mean weights w_a and BatchNorm statistics into the model, and return w_a, [numel]."""
        if saved != self._cached[0]:
            self._cached = saved, checkpoint.mean_model(saved) if isinstance(saved, Manifest) else saved.mean_model()[0]
        self._load(self._cached[1])
        return self.objective.weights()

    def _load(self, weights: dict[str, Tensor]) -> None:
        frozen = {name: p for name, p in self.model.named_parameters(remove_duplicate=False) if not p.requires_grad}
        whole = frozen | weights  # a LoRA run's checkpoints may lack its base
        self.model.load_state_dict(with_metadata(whole, self.model.state_dict()))

    def state(self, saved: Checkpoint) -> list[Tensor]:
        """Return the weights, followed by the BatchNorm statistics."""
        return [self.enter(saved), *(b.clone() for b in self.objective.buffers)]

    def spread(self, manifest: Manifest) -> float:
        """Return the standard deviation of a weight between the learners of a checkpoint: sigma of Theorem 1."""
        mean = self.enter(manifest)
        total = 0.0
        for rank in range(manifest.world_size):
            self._load(checkpoint.read(manifest, rank)["algorithm"]["model"])
            total += float((self.objective.weights() - mean).square().sum())
        return (total / (manifest.world_size * self.objective.dimension)) ** 0.5

    def _sample(self, samples: int, at_once: int) -> Iterator[Batch]:
        """Yield batches of every k-th training sample, `samples` at most in total."""
        parts = list(self.task.shard_batches("train", 0, -(-self.task.samples // samples)))
        columns = [torch.cat(column) for column in zip(*parts, strict=True)]
        for batch in zip(*(column.split(at_once) for column in columns), strict=True):
            yield to_device(batch, self.device)


def open_runs(
    folders: list[Path],
    samples: int,
    data_dir: Path | None,
    device: str | None,
    learners: Learners,
    batch_size: int | None = None,
) -> Landscape:
    """Return the landscape of the runs in these folders. Collective.

    Raises UserError, on all learners, for folders without a run or a checkpoint, and for runs of different tasks or
    models.

    Args:
        batch_size: Default: that of a learner in the runs, which is known to fit into memory.
    """
    runs = [_open(folder, learners) for folder in folders]
    if len({run.name for run in runs}) < len(runs):
        raise UserError("two of the run folders have the same name: rename one, as results are stored by name")
    first = runs[0].recipe
    for run in runs[1:]:
        for key in LANDSCAPE:
            one = getattr(first, key)
            other = getattr(run.recipe, key)
            if one != other:
                raise UserError(f"{runs[0].name} and {run.name} share no landscape: {key} {one!r} and {other!r}")
    overrides = {key: value for key, value in (("data_dir", data_dir), ("device", device)) if value is not None}
    recipe = recipe_file.load(str(runs[0].folder / CONFIG), runs[0].folder, overrides)
    use_device(learners, recipe.device)
    at_once = batch_size or min(run.recipe.samples_at_once(run.learners) for run in runs)
    task = make_task(recipe, tasks.find(recipe.task), learners)
    run_folder.resume_task(runs[0].folder, task)
    return Landscape(runs, task, recipe.device, samples, at_once)


def _open(folder: Path, learners: Learners) -> TrainedRun:
    if not (folder / CONFIG).exists():
        raise UserError(f"{folder} holds no run: {CONFIG} is missing")
    recipe = recipe_file.load(str(folder / CONFIG), folder, {"device": "cpu"})
    newest: Checkpoint | None
    if (folder / run_folder.JOB).exists():
        newest = learners.without_timeout().by_first(
            partial(script_checkpoint.find, [folder / "checkpoints"], None, folder)
        )
    else:
        newest = checkpoint.newest(folder / "checkpoints", lambda line: print(line, flush=True), learners)
    if newest is None:
        raise UserError(f"{folder} holds no checkpoint")
    return TrainedRun(folder.resolve().name, folder, recipe, newest)


def identity(saved: Checkpoint) -> str:
    """Return a short hash of the contents of a checkpoint."""
    contents = sorted(saved.files.items()) if isinstance(saved, Manifest) else sorted(map(sha256, saved.files))
    return hashlib.sha256(repr(contents).encode()).hexdigest()[:12]
