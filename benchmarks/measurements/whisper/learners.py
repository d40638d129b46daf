"""Compare the held-out loss of DPSGD with that of SSGD, for many learners that are simulated in one process.

    python -m benchmarks.measurements.whisper.learners RECORDINGS --output results/whisper/learners.jsonl

Both see the same windows. Runs that the file already has are not repeated.
"""

import json
import tempfile
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.asr import whisper_model
from benchmarks.asr.loading.windows import IGNORED
from benchmarks.asr.whisper_task import WhisperTask
from benchmarks.common import pretrained
from benchmarks.measurements.stacked.learners import SimulatedLearners
from benchmarks.measurements.whisper.runs import MODEL, describe_machine, make_recipe
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.report.table import median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error
from horovod_dpsgd.training.config.from_recipe import make_optimizer, make_schedule, make_settings
from horovod_dpsgd.training.task import Part, Sampler

PROGRAM = "python -m benchmarks.measurements.whisper.learners"
POSITIONS_PER_SECOND = 50  # of the encoder


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    add = parser.add_argument
    add("data", type=Path, metavar="RECORDINGS")
    add("--learners", type=count, default=16, help="(default: %(default)s)")
    add("--batch-size", type=count, default=64, help="of all learners together (default: %(default)s)")
    add("--steps", type=count, default=20, help="(default: %(default)s)")
    add("--seconds", type=count, default=30, help="shorten Whisper's window, to save time (default: %(default)s)")
    add("--seeds", type=count, default=3, metavar="N", help="0 to N-1 (default: %(default)s)")
    add("--output", type=Path, required=True, metavar="FILE.jsonl", help="lines are appended")
    args = parser.parse_args()

    args.output.touch()
    done = [json.loads(line) for line in args.output.read_text().splitlines()]
    shared = {name: getattr(args, name) for name in ("learners", "batch_size", "steps", "seconds")}
    losses: dict[str, list[float]] = {"ssgd": [], "dpsgd": []}
    with tempfile.TemporaryDirectory() as folder:
        _save_with_window(args.seconds, Path(folder))
        for seed in range(args.seeds):
            for algo, of_algo in losses.items():
                settings = shared | {"algo": algo, "seed": seed}
                row = next((row for row in done if row.items() >= settings.items()), None)
                if row is None:
                    row = settings | _train(args.data, folder, settings) | {"machine": describe_machine()}
                    with args.output.open("a") as file:
                        print(json.dumps(row), file=file)
                of_algo.append(cast(float, row["loss"]))
    ratios = [dpsgd / ssgd for ssgd, dpsgd in zip(losses["ssgd"], losses["dpsgd"], strict=True)]
    for name, values in {"SSGD": losses["ssgd"], "DPSGD": losses["dpsgd"], "ratio": ratios}.items():
        print(name, median_and_range(values, 3))


def _save_with_window(seconds: int, folder: Path) -> None:
    """Save the pretrained model without the positions beyond so many seconds."""
    model = whisper_model.read_model(MODEL, may_fetch=True)
    model.config.max_source_positions = seconds * POSITIONS_PER_SECOND
    positions = model.get_encoder().embed_positions
    positions.weight.data = positions.weight[: model.config.max_source_positions].clone()
    model.save_pretrained(folder)
    pretrained.read("WhisperProcessor", MODEL, may_fetch=True, chunk_length=seconds).save_pretrained(folder)


def _train(data: Path, model_folder: str, run: dict[str, Any]) -> dict[str, float]:
    """Return the held-out loss before training, and that of the learners' mean afterwards."""
    n = run["learners"]
    keys = {"batch_size": run["batch_size"], "max_steps": run["steps"], "seed": run["seed"]}
    recipe = make_recipe(data, model=f"hf:{model_folder}", **keys)
    task = WhisperTask(recipe)
    torch.manual_seed(recipe.seed)
    model = task.make_model()
    trained = [p for p in model.parameters() if p.requires_grad]
    before = _heldout_loss(task, model)

    def split(vector: Tensor) -> list[Tensor]:
        parts = vector.split([p.numel() for p in trained])
        return [part.view_as(p) for part, p in zip(parts, trained, strict=True)]

    settings = Settings(clip_norm=recipe.clip_norm)
    if run["algo"] == "dpsgd":
        settings = make_settings(recipe, task.samples, n, node_of=[0] * n)
    weights = parameters_to_vector(trained).detach().repeat(n, 1)
    learners = SimulatedLearners(weights, split, lambda module: make_optimizer(recipe, module), settings)
    schedule = make_schedule(recipe, task.samples)
    sampler = Sampler(task.samples, recipe.batch_size, n, recipe.seed)
    gradients = torch.empty_like(weights)
    for step in range(run["steps"]):
        batches = task.train_batches(sampler.indices(Part(step, learner)) for learner in range(n))
        for learner, batch in enumerate(batches):
            vector_to_parameters(weights[learner], trained)
            gradients[learner] = parameters_to_vector(torch.autograd.grad(task.loss(model, batch), trained))
        learners.step(step, gradients, schedule(step))
    vector_to_parameters(weights.mean(0), trained)
    return {"before": before, "loss": _heldout_loss(task, model)}


@torch.no_grad()
def _heldout_loss(task: WhisperTask, model: nn.Module) -> float:
    """Return the loss that an evaluation has, without the time that it spends on transcribing."""
    total = 0.0
    tokens = 0
    for batch in task.shard_batches("heldout", 0, 1):
        windows = batch.decoded.windows
        targets = int((windows.targets != IGNORED).sum()) if windows else 0
        if targets:
            total += targets * float(task.loss(model, windows))
            tokens += targets
    return total / tokens


if __name__ == "__main__":
    main()
