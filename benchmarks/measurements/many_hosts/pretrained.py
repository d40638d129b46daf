"""Fine-tune all weights of a pretrained model with compressed DPSGD, beside SSGD, PowerSGD and controls.

    python -m benchmarks.measurements.many_hosts.pretrained resnet18 CIFAR10 --output pretrained.jsonl

Each run is a job of the training programs, and all take SSGD's learning rate. One rank stands for a host, whose ranks
would average their gradients. The methods are:

    ssgd                 one rank with the whole batch
    ssgd-damped          a control: the same with DPSGD's damping of the gradients
    powersgd-R           PyTorch's PowerSGD of rank R. It is linear, so two ranks compute the steps of any number
    alone                a control: learners that average their weights only at the end
    TOPOLOGY-N           DPSGD with compression=N, such as doubling-64
    TOPOLOGY-N-undamped  a control: the same with damp_gradients=false
    elastic-N            an elastic job with asynchronous learners, `doubling` and compression=N
"""

import json
import re
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.measurements.harness.store import ResultStore, Row
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.many_hosts.pretrained"
METHOD = re.compile(r"ssgd(-damped)?|alone|(powersgd|elastic)-[1-9]\d*|(matching|doubling)-[1-9]\d*(-undamped)?")
DAMPED_SSGD = "benchmarks.measurements.many_hosts.damped_ssgd"
DEFAULT_METHODS = ("ssgd", "ssgd-damped", "powersgd-5", "alone", "doubling-64")


class Experiment(NamedTuple):
    """A recipe, and what changes it."""

    domain: str
    recipe: str
    lr: float
    steps: int
    keys: tuple[str, ...]


EXPERIMENTS = {
    # The recipe freezes BatchNorm for eight ranks. With that, SSGD's steps do not depend on the number of ranks
    "resnet18": Experiment(
        "cv", "fine-tune-resnet", 1e-3, 150, ("freeze_batch_norm=true", "data_options.heldout_subset=2000")
    ),
    "minilm": Experiment("nlp", "fine-tune-encoder", 2e-4, 80, ("batch_size=32", "min_rank_batch=4")),
    "distilgpt2": Experiment("nlp", "fine-tune-gpt2", 5e-5, 150, ("data_options.heldout_blocks=256",)),
    # Thinner adapters are not damped
    "distilgpt2-lora": Experiment(
        "nlp", "fine-tune-gpt2", 5e-4, 150, ("data_options.heldout_blocks=256", "model_options.lora_rank=32")
    ),
}


@dataclass(frozen=True)
class Run:
    """One job of so many ranks."""

    model: str
    method: str
    ranks: int
    seed: int
    lr: float
    steps: int

    @classmethod
    def of(cls, model: str, method: str, hosts: int, seed: int, steps: int | None = None) -> Run:
        name = method.partition("-")[0]
        ranks = {"ssgd": 1, "powersgd": 2}.get(name, hosts)
        return cls(model, method, ranks, seed, EXPERIMENTS[model].lr, steps or EXPERIMENTS[model].steps)

    def launcher(self) -> list[str]:
        """Return the command that starts Python on each rank. PowerSGD is an option of DDP, and so needs torchrun."""
        if self.method.startswith("powersgd"):
            return [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={self.ranks}"]
        if self.method.startswith("elastic"):
            learners = [f"--learners={self.ranks}", f"--min-learners={self.ranks}"]
            return [sys.executable, "-m", "horovod_dpsgd.elastic", *learners]
        return [*mpirun(self.ranks), sys.executable]

    def program(self) -> list[str]:
        """Return the arguments that make Python run the training program."""
        module = f"benchmarks.{EXPERIMENTS[self.model].domain}.train"
        return ["-m", DAMPED_SSGD, module] if self.method == "ssgd-damped" else ["-m", module]

    def keys(self) -> list[str]:
        """Return the keys of the recipe that choose the method."""
        name, _, number = self.method.removesuffix("-undamped").partition("-")
        if name == "ssgd":
            return ["algo=ssgd"]
        if name == "powersgd":
            return ["algo=ssgd", f"power_sgd_rank={number}"]
        if name == "alone":
            return ["topology=matching", f"local_steps={self.steps + 1}"]
        if name == "elastic":
            return ["algo=adpsgd", "topology=doubling", f"compression={number}"]
        control = ["damp_gradients=false"] if self.method.endswith("-undamped") else []
        return [f"topology={name}", f"compression={number}", *control]


def train(run: Run, data: Path) -> Row:
    """Start the job, and return the held-out figures of its result."""
    experiment = EXPERIMENTS[run.model]
    keys = [*experiment.keys, *run.keys(), "eval_own=false", "checkpoint_at_end=false", "checkpoint_minutes=0"]
    keys += [f"seed={run.seed}", f"lr={run.lr:f}", f"max_steps={run.steps}", f"warmup={run.steps // 10}"]
    keys.append("allow_divergence=true")
    command = [*run.launcher(), *run.program(), "--recipe", experiment.recipe]
    for key in keys:
        command += ["--set", key]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*command, "--data-dir", str(data), "--output", folder], check=True)
        return dict(json.loads(Path(folder, "result.json").read_text())["heldout"])


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("model", choices=EXPERIMENTS)
    parser.add_argument("data", type=Path, metavar="FOLDER", help="of CIFAR-10, the passages or the novels")
    parser.add_argument("--output", type=Path, required=True, metavar="FILE.jsonl", help="its runs are not repeated")
    parser.add_argument("--hosts", type=count, default=8, metavar="N", help="default: %(default)s")
    parser.add_argument("--methods", nargs="+", default=DEFAULT_METHODS, help=f"default: {' '.join(DEFAULT_METHODS)}")
    parser.add_argument("--seed", type=int, nargs="+", default=[1, 2, 3], help="default: 1 2 3")
    parser.add_argument("--steps", type=count, help="default: 80 for minilm, and 150 for the others")
    args = parser.parse_args()
    for method in args.methods:
        if not METHOD.fullmatch(method):
            parser.error(f"{method} is no method: --help lists them")
    store = ResultStore(args.output, packages=("torch", "transformers", "timm"))

    def heldout(run: Run) -> Row:
        if not store.find(asdict(run)):
            store.append(asdict(run) | {"heldout": train(run, args.data)})
        return dict(store.find(asdict(run))[-1]["heldout"])

    rows = []
    for method in args.methods:
        results = [heldout(Run.of(args.model, method, args.hosts, seed, args.steps)) for seed in args.seed]
        accuracies = [100 - result["error_percent"] for result in results]
        losses = [result["loss"] for result in results]
        rows.append([method, median_and_range(accuracies, 1), median_and_range(losses, 3)])
    print(markdown(["Method", "Top-1 in %", "Held-out loss"], rows))


if __name__ == "__main__":
    main()
