"""Fine-tune all weights of a pretrained model with SSGD and with compressed DPSGD, and compare their steps.

    python -m benchmarks.measurements.time_to_loss.pretrained distilgpt2 NOVELS --output pretrained.jsonl

Each run is a job of the training programs. One rank stands for a host, whose ranks would average their gradients, and a
single rank computes the steps of SSGD. DPSGD takes the better of SSGD's two learning rates, without any tuning.
"""

import json
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NamedTuple

from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.measurements.harness.store import ResultStore, Row
from benchmarks.measurements.time_to_loss.steps import multiple_of_steps
from horovod_dpsgd.report.table import markdown
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.time_to_loss.pretrained"
STEPS = 150
SHORTER_STEPS = 90


class Experiment(NamedTuple):
    """A recipe, the keys that change it, and the topologies and compressions that DPSGD tries on so many hosts."""

    domain: str
    recipe: str
    keys: tuple[str, ...]
    rates: tuple[float, float]
    hosts: int
    exchanges: tuple[tuple[str, int], ...]


EXPERIMENTS = {
    "distilgpt2": Experiment(
        domain="nlp",
        recipe="fine-tune-gpt2",
        keys=("data_options.heldout_blocks=256",),
        rates=(5e-5, 1e-4),
        hosts=2,
        exchanges=(("matching", 16), ("matching", 64)),
    ),
    "resnet18": Experiment(
        domain="cv",
        recipe="fine-tune-resnet",
        # What the recipe chooses for eight ranks. SSGD's steps then do not depend on the number of ranks
        keys=("freeze_batch_norm=true", "data_options.heldout_subset=2000"),
        rates=(5e-4, 1e-3),
        hosts=8,
        exchanges=(("matching", 64), ("doubling", 16)),
    ),
}


@dataclass(frozen=True)
class Run:
    """One job. Without a compression it is SSGD."""

    model: str
    seed: int
    lr: float
    steps: int = STEPS
    topology: str | None = None
    compression: int | None = None


def train(run: Run, data: Path) -> Row:
    """Start the job, and return the held-out figures of its result."""
    experiment = EXPERIMENTS[run.model]
    keys = [*experiment.keys, "eval_own=false", "checkpoint_at_end=false", "checkpoint_minutes=0"]
    keys += [f"seed={run.seed}", f"lr={run.lr:f}", f"max_steps={run.steps}", f"warmup={run.steps // 10}"]
    if run.compression:
        command = mpirun(experiment.hosts)
        keys += [f"topology={run.topology}", f"compression={run.compression}"]
    else:
        command = mpirun(1)
        keys.append("algo=ssgd")
    command += [sys.executable, "-m", f"benchmarks.{experiment.domain}.train", "--recipe", experiment.recipe]
    for key in keys:
        command += ["--set", key]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*command, "--data-dir", str(data), "--output", folder], check=True)
        return dict(json.loads(Path(folder, "result.json").read_text())["heldout"])


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("model", choices=EXPERIMENTS)
    parser.add_argument("data", type=Path, metavar="FOLDER", help="of the novels, or of CIFAR-10")
    parser.add_argument("--output", type=Path, required=True, metavar="FILE.jsonl", help="its runs are not repeated")
    parser.add_argument("--seed", type=int, default=1, help="default: %(default)s")
    args = parser.parse_args()
    experiment = EXPERIMENTS[args.model]
    store = ResultStore(args.output, packages=("torch", "transformers", "timm"))

    def loss(run: Run) -> float:
        if not store.find(asdict(run)):
            store.append(asdict(run) | {"heldout": train(run, args.data)})
        return float(store.find(asdict(run))[-1]["heldout"]["loss"])

    runs = [Run(args.model, args.seed, lr) for lr in experiment.rates]
    baseline = min(runs, key=loss)
    shorter = replace(baseline, steps=SHORTER_STEPS)
    rows = [["SSGD", f"{run.lr:g}", str(run.steps), f"{loss(run):.4f}", ""] for run in (*runs, shorter)]
    for topology, compression in experiment.exchanges:
        run = replace(baseline, topology=topology, compression=compression)
        method = f"{experiment.hosts} hosts, {topology}, N = {compression}"
        multiple = multiple_of_steps(loss(run), loss(baseline), loss(shorter), STEPS / SHORTER_STEPS)
        cell = f"{multiple:.2f}" if loss(run) <= loss(shorter) else f"over {STEPS / SHORTER_STEPS:.2f}"
        rows.append([method, f"{run.lr:g}", str(run.steps), f"{loss(run):.4f}", cell])
    print(markdown(["Method", "Learning rate", "Steps", "Held-out loss", "Steps over SSGD's"], rows))


if __name__ == "__main__":
    main()
