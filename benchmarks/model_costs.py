"""Measure the size of each of the paper's networks, and the time of a training step with one learner on this machine.

    python benchmarks/model_costs.py --output DIR
    python benchmarks/model_costs.py --output DIR --device cuda --scale paper     # larger batches

Data are synthetic, with the shapes of the recipe. Steps are timed in a bare loop without communication. costs.jsonl,
with a line per network, and the table are written to DIR. Repeating a command measures only the networks that are
missing.
"""

import os
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch

from benchmarks import tasks
from benchmarks.measurements.harness.loops import Timed, train_bare
from benchmarks.measurements.harness.output import duration
from benchmarks.paper.points import Point, Points, load, measure_all
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.report import table
from horovod_dpsgd.system import machine
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.config import recipe_file

RECIPES = Path(__file__).resolve().parent
STEPS = 5  # timed steps
POINTS = "costs.jsonl"
REPORT = "costs.md"


@dataclass(frozen=True)
class Net:
    """One of the paper's networks.

    Attributes:
        batch: Size for a learner, by scale.
        epoch: Number of samples, counted in `unit`.
    """

    label: str
    recipe: str  # BENCHMARK/NAME
    batch: dict[str, int]
    epoch: int
    unit: str = "images"
    model: str = ""  # default: that of the recipe

    def load(self, scale: str, device: str) -> Recipe:
        benchmark, name = self.recipe.split("/")
        changes = {"synthetic": True, "device": device, "batch_size": self.batch[scale], "max_steps": STEPS + 2}
        model = {"model": self.model} if self.model else {}
        return recipe_file.load(name, RECIPES / benchmark / "recipes", changes | model | {"lr": 1e-4, "warmup_from": 0})


CIFAR10 = partial(Net, recipe="cv/cifar10", batch={"cpu": 32, "paper": 512}, epoch=50_000)
# 224 x 224 pixels. 1,281,167 images, which Section 3 rounds.
IMAGENET = partial(Net, recipe="cv/imagenet", batch={"cpu": 4, "paper": 64}, epoch=1_281_167)
SPEECH = partial(Net, batch={"cpu": 16, "paper": 512}, unit="sub-sequences of 21 frames")
# Section 3 counts 103 million tokens, which are words. The recipe's tokens are parts of words: 10 to 20 % more.
TEXT = partial(Net, batch={"cpu": 2, "paper": 16}, epoch=103_000_000 // 256, unit="blocks of 256 words")
NETS = [
    CIFAR10("EfficientNet-B0 (2019)", model="efficientnet-b0-2019"),
    CIFAR10("EfficientNet-B0 (2020)", model="efficientnet-b0"),
    CIFAR10("VGG-19", model="vgg19"),
    CIFAR10("ResNet-18", model="resnet18"),
    CIFAR10("DenseNet-121", model="densenet121"),
    CIFAR10("MobileNet", model="mobilenet"),
    CIFAR10("MobileNetV2", model="mobilenetv2"),
    CIFAR10("ShuffleNet (2 groups)", model="shufflenet-g2"),
    CIFAR10("GoogLeNet", model="googlenet"),
    CIFAR10("ResNeXt-29 (2x64d)", model="resnext29-2x64d"),
    CIFAR10("SENet-18", model="senet18"),
    IMAGENET("AlexNet", recipe="cv/imagenet-low-rate", model="alexnet"),
    IMAGENET("VGG11", recipe="cv/imagenet-low-rate", model="vgg11"),
    IMAGENET("VGG11-BN", model="vgg11-bn"),
    IMAGENET("ResNet-50", model="resnet50"),
    IMAGENET("ResNeXt-50", model="resnext50"),
    IMAGENET("DenseNet-161", model="densenet161"),
    SPEECH("LSTM, SWB-300", recipe="asr/swb300", epoch=4_000_000),
    SPEECH("LSTM, SWB-2000", recipe="asr/swb2000", epoch=30_000_000),
    TEXT("transformer, WikiText-103", recipe="nlp/wikitext103"),
    Net("784-50-50-10, MNIST", "cv/mnist", {"cpu": 400, "paper": 400}, 60_000),
]
BY_LABEL = {net.label: net for net in NETS}


@exit_on_user_error()
def main() -> None:
    args = parser().parse_args()
    learners = connect()
    if learners.size > 1:
        refuse(learners, f"this needs one learner, not {learners.size}")
    os.sched_setaffinity(0, range(os.cpu_count() or 1))  # a launcher may have bound it to one of its cores
    hardware.use_threads(learners)
    device = torch.cuda.get_device_name() if args.device == "cuda" else "cpu"
    setup = {
        "machine": machine.in_words(),
        "device": device,
        "torch": torch.__version__,
        "threads": torch.get_num_threads(),
    }
    points = [{"network": net.label, "batch": net.batch[args.scale]} for net in NETS if net.label in args.only]
    measure = partial(_costs, scale=args.scale, device=args.device)
    measure_all(points, measure, args.output / POINTS, setup, learners, partial(print, flush=True))
    text = report(load(args.output / POINTS))
    (args.output / REPORT).write_text(f"{text}\n")
    print(text)


def parser() -> OneLineParser:
    p = OneLineParser(description=__doc__)
    p.add_argument("--output", type=Path, required=True, metavar="DIR")
    p.add_argument("--scale", choices=["cpu", "paper"], default="cpu", help="batch sizes (default: %(default)s)")
    p.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="default: %(default)s")
    help_text = "default: all networks of the table"
    p.add_argument("--only", nargs="+", choices=BY_LABEL, default=BY_LABEL, metavar="NETWORK", help=help_text)
    return p


def report(measured: Points) -> str:
    """Return the table, with a row for each network."""
    rows = []
    for point in measured.points:
        net = BY_LABEL[point["network"]]
        batch = point["batch"]
        seconds = point["seconds"]
        step = float(np.median(seconds))
        rows.append(
            [
                net.label,
                f"{point['parameters']:,}",
                f"{point['bytes'] / 2**20:.2f}",
                str(batch),
                f"{duration(step)} ({duration(min(seconds))} - {duration(max(seconds))})",
                f"{net.epoch:,} {net.unit}",
                f"{step * net.epoch / batch / 3600:.3g} h",
            ]
        )
    setup = measured.setup
    header = ["network", "parameters", "MB (2^20 bytes)", "batch", "step, median (range)", "epoch", "takes"]
    return (
        f"Steps of one learner, without communication, on {setup['machine']}, device {setup['device']}, "
        f"{setup['threads']} threads, PyTorch {setup['torch']}: forward, backward and update, float32, synthetic "
        "data. The time of an epoch is that of its steps only. For text it counts words; the recipe's tokens are "
        f"parts of words, so it has 10 to 20 % more steps.\n\n{table.markdown(header, rows)}"
    )


def _costs(point: Point, scale: str, device: str) -> Point:
    """Return the number of parameters of the point's network, their size, and the seconds of each step."""
    recipe = BY_LABEL[point["network"]].load(scale, device)
    task = tasks.find(recipe.task)(recipe, False)
    parameters, nbytes = count(task)
    timed = Timed(task)
    train_bare(recipe, timed)
    return {"parameters": parameters, "bytes": nbytes, "seconds": timed.seconds}


def count(task: Task) -> tuple[int, int]:
    """Return the number of parameters of the task's model, and their size in bytes."""
    with torch.device("meta"):
        parameters = list(task.make_model().parameters())
    return sum(p.numel() for p in parameters), sum(p.nbytes for p in parameters)


if __name__ == "__main__":
    main()
