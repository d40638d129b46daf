"""The paper's experiments with convolutional networks: Figures 1a and 9, Tables 1, 3, 9 and 10, noise injection, LAMB.

At the paper's scale: ImageNet-1K and CIFAR-10 on 16 GPUs, with its batch sizes. At CPU scale: 10,000 images of
CIFAR-10, shrunk to 16 x 16, narrow networks, and 16 learners on any number of cores; the largest batch, 1,024, is 32
times the base batch, as the paper's 8,192 is. One network has a rough loss landscape (no BatchNorm, no residuals), as
the paper's AlexNet and VGG11. The others have smooth ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.paper import cells, paper_tables, tables
from benchmarks.paper.cells import DPSGD, SSGD, Cell, Method, Net, ssgd_star
from benchmarks.paper.experiment import Scale
from benchmarks.paper.tables import ACCURACY, Outcomes
from horovod_dpsgd.report import figures

LEARNERS = 16  # Section 4
TRAIN = "benchmarks/cv/train.py"


def network(label: str, recipe: str, model: str, *options: str, more: tuple[str, ...] = ()) -> Net:
    """Return a network. options: changes to the recipe, as KEY=VALUE; more: other arguments."""
    settings = [word for option in (f"model={model}", *options) for word in ("--set", option)]
    return Net(label, TRAIN, recipe, (*settings, *more))


ALEXNET, VGG11 = (network(name, "imagenet-low-rate", name.lower()) for name in ("AlexNet", "VGG11"))
VGG11_BN = network("VGG11-BN", "imagenet", "vgg11-bn")
RESNET50, RESNEXT50, DENSENET161 = (
    network(label, "imagenet", label.lower().replace("-", "")) for label in ("ResNet-50", "ResNeXt-50", "DenseNet-161")
)
# The version of 2019 has the model size that the paper is remembered to give (not confirmed)
EFFICIENTNET = network("EfficientNet-B0 (2019)", "cifar10", "efficientnet-b0-2019")

PLAIN = Net("VGG11, narrow", TRAIN, "cifar10-cpu")
PLAIN_BN = Net("VGG11-BN, narrow", TRAIN, "cifar10-cpu", ("--set", "model_options.batch_norm=true"))
RESNET18_CPU = network("ResNet-18, narrow", "cifar10-cpu", "resnet18", "model_options.width=0.125")
EFFICIENTNET_WIDTH = 0.25  # a step takes three times as long as VGG11's; at 0.5 six times
EFFICIENTNET_CPU = network(
    "EfficientNet-B0 (2019), narrow",
    "cifar10-cpu",
    "efficientnet-b0-2019",
    f"model_options.width={EFFICIENTNET_WIDTH:g}",
)

ROUGH: dict[Scale, Net] = {"cpu": PLAIN, "paper": VGG11}
BATCHES: dict[Scale, tuple[int, ...]] = {"cpu": (256, 512, 1024), "paper": (2048, 4096, 8192)}  # 8, 16, 32 base batches
SCALES = (32, 16, 8, 4)  # Table 3
CIFAR_BASE = 128  # images, at the base rate

# Section 4.3: some 20 settings from 10 to 0.00001, by bisection, of which the paper names only the best, 0.04
NOISE: dict[Scale, tuple[float, ...]] = {
    "cpu": (1e-4, 1e-3, 3e-3, 1e-2, 3e-2, 0.1, 1),
    "paper": (*(float(f"1e{power}") for power in range(-5, 2)), *(float(f"3e{power}") for power in range(-5, 1)), 0.04),
}
# The paper's rates for LAMB are not known. 0.01 is that of You et al. (2020) for ResNet-50 at batch 16,384.
LAMB_RATES = (0.003, 0.01, 0.03)
LAMB = ("--optimizer", "lamb", "--set", "momentum=0", "--set", "weight_decay=0.01", "--set", "warmup_from=0")
SSGD_LAMB = Method("SSGD, LAMB", (*SSGD.arguments, *LAMB), "ssgd-lamb")
DPSGD_LAMB = Method("DPSGD, LAMB", (*DPSGD.arguments, *LAMB), "dpsgd-lamb")


def cell(scale: Scale, net: Net, batch: int, rate: float, method: Method) -> Cell:
    """Return a cell whose runs evaluate after every second epoch, or at the paper's scale after every tenth."""
    if scale == "cpu":
        return cells.at_rate(net, batch, rate, method, LEARNERS, ("--eval-every", str(2 * (10_000 // batch))))
    images = 50_000 if net.recipe == "cifar10" else 1_281_167
    often = ("--eval-every", str(10 * (images // batch)), "--checkpoint-every", "0", "--checkpoint-minutes", "30")
    return cells.at_rate(net, batch, rate, method, LEARNERS, often)


# ---- cells of the experiments ----


def by_batch(scale: Scale, nets: Sequence[Net], batches: Sequence[int], base: int) -> list[Cell]:
    """Return cells with linear scaling: the rate is the batch divided by `base`, in base rates."""
    return [cell(scale, net, b, b / base, method) for net in nets for b in batches for method in (SSGD, DPSGD)]


def _by_batch(scale: Scale, nets: Sequence[Net]) -> list[Cell]:
    return by_batch(scale, nets, BATCHES[scale], 32 if scale == "cpu" else 256)


def _by_rate(scale: Scale, nets: Sequence[Net], batch: int, scales: Sequence[float] = SCALES) -> list[Cell]:
    return [cell(scale, net, batch, rate, method) for net in nets for rate in scales for method in (SSGD, DPSGD)]


def table_1(scale: Scale) -> list[Cell]:
    return _by_batch(scale, {"cpu": [PLAIN, PLAIN_BN], "paper": [ALEXNET, VGG11, VGG11_BN]}[scale]) + _baselines(scale)


def _baselines(scale: Scale) -> list[Cell]:
    if scale == "paper":
        baselines = [cell(scale, net, 256, 1, SSGD) for net in (ALEXNET, VGG11, VGG11_BN)]
    else:  # one learner: sixteen would have two images each
        baselines = [cells.at_rate(net, 32, 1, SSGD, 1, ("--eval-every", "312")) for net in (PLAIN, PLAIN_BN)]
    return [replace(baseline, baseline=True) for baseline in baselines]


def table_3(scale: Scale) -> list[Cell]:
    """At CPU scale with one rate above the linearly scaled one, to see the limits of both algorithms."""
    if scale == "cpu":
        return _by_rate(scale, [PLAIN, PLAIN_BN], 1024, (64, *SCALES))
    return _by_rate(scale, [ALEXNET, VGG11, VGG11_BN], 8192)


def table_9(scale: Scale) -> list[Cell]:
    """The rates and batch of the paper's table are not confirmed: they are in an appendix that could not be read."""
    if scale == "cpu":
        return _by_rate(scale, [EFFICIENTNET_CPU], 1024)
    return _by_rate(scale, [EFFICIENTNET], 8192, (64, 32, 16, 8))


def table_10(scale: Scale) -> list[Cell]:
    return _by_batch(scale, {"cpu": [RESNET18_CPU], "paper": [RESNET50, RESNEXT50, DENSENET161]}[scale])


def noise_injection(scale: Scale) -> list[Cell]:
    """At a rate where DPSGD converges and SSGD does not: at CPU scale half the linearly scaled one (Table 3)."""
    methods = [SSGD, DPSGD, *map(ssgd_star, sorted(NOISE[scale]))]
    if scale == "cpu":
        return [cell(scale, PLAIN, 1024, 16, method) for method in methods]
    places = [(EFFICIENTNET, 64), (ALEXNET, 32), (VGG11, 32), (VGG11_BN, 32)]
    return [cell(scale, net, 8192, rate, method) for net, rate in places for method in methods]


def figure_1a(scale: Scale) -> list[Cell]:
    if scale == "cpu":
        return noise_injection(scale)  # the figure shows the best noise, which is not known before
    return [cell(scale, EFFICIENTNET, 8192, 64, method) for method in (SSGD, DPSGD, ssgd_star(0.04))]


def lamb(scale: Scale) -> list[Cell]:
    net, batch = ROUGH[scale], BATCHES[scale][-1]
    base = 0.00625 if scale == "cpu" else 0.01
    with_lamb = [
        cell(scale, net, batch, round(lr / base, 6), method) for lr in LAMB_RATES for method in (SSGD_LAMB, DPSGD_LAMB)
    ]
    return with_lamb + _by_rate(scale, [net], batch)


# ---- reports ----


_ladder = tables.over_rates(ACCURACY, "accuracy over rate")


_curves = partial(tables.curves, measure=ACCURACY, draw=figures.heldout_accuracies, caption="accuracy over steps")


def _noise(outcomes: Outcomes, folder: Path, name: str) -> list[str]:
    return tables.curves_with_best_noise(outcomes, ACCURACY, figures.heldout_accuracy, folder, name)


PAPER_TABLE_1 = """The paper's, on ImageNet-1K (top-1 accuracy %, one run each; 0.10 is guessing):

| batch          | rate | method | AlexNet | VGG11 | VGG11-BN |
| -------------- | ---- | ------ | ------- | ----- | -------- |
| 256 (baseline) | 1x   | SSGD   | 56.31   | 69.02 | 70.65    |
| 2048           | 8x   | SSGD   | 54.29   | 67.67 | 70.36    |
| 2048           | 8x   | DPSGD  | 53.71   | 67.28 | 69.76    |
| 4096           | 16x  | SSGD   | 0.10    | 0.10  | 65.39    |
| 4096           | 16x  | DPSGD  | 52.53   | 66.44 | 68.86    |
| 8192           | 32x  | SSGD   | 0.10    | 0.10  | 0.10     |
| 8192           | 32x  | DPSGD  | 49.01   | 65.00 | 63.55    |"""
PAPER_TABLE_3 = """The paper's, on ImageNet-1K at batch 8192 (top-1 accuracy %, one run each; 0.10 is guessing):

| batch | rate | method | AlexNet | VGG11  | VGG11-BN |
| ----- | ---- | ------ | ------- | ------ | -------- |
| 8192  | 32x  | SSGD   | 0.10    | 0.10   | 0.10     |
| 8192  | 32x  | DPSGD  | 49.010  | 65.004 | 63.546   |
| 8192  | 16x  | SSGD   | 0.10    | 0.10   | 70.11    |
| 8192  | 16x  | DPSGD  | 49.26   | 62.046 | 69.108   |
| 8192  | 8x   | SSGD   | 46.40   | 45.32  | 69.54    |
| 8192  | 8x   | DPSGD  | 47.78   | 56.52  | 68.98    |
| 8192  | 4x   | SSGD   | 41.77   | 50.20  | 68.61    |
| 8192  | 4x   | DPSGD  | 42.18   | 48.52  | 67.98    |"""
PAPER_NOISE = (
    "The paper's (Section 4.3): EfficientNet-B0 on CIFAR-10 reaches 91.13 % under DPSGD and 22.15 % under SSGD with "
    "the best noise, 0.04; no noise helped AlexNet, VGG11 and VGG11-BN."
)
_numbers = partial(paper_tables.paper_lines, measure=ACCURACY)
experiment = partial(paper_tables.experiment, "cv", numbers=_numbers)
EXPERIMENTS = {
    "figure-1a": experiment(
        "CNN: accuracy of SSGD, SSGD*, DPSGD where SSGD collapses", "1.5 h", figure_1a, _noise, "figure-1a", PAPER_NOISE
    ),
    "table-1": experiment("CNNs: batch size, linear scaling", "5 h", table_1, _ladder, "table-1", PAPER_TABLE_1),
    "figure-9": experiment("CNNs: accuracy by step, Table 1's runs", "5 h", table_1, _curves, "figure-9"),
    "table-3": experiment("CNNs: learning rate, largest batch", "4 h", table_3, _ladder, "table-3", PAPER_TABLE_3),
    "table-9": experiment("EfficientNet-B0 on CIFAR-10: learning rate", "5 h", table_9, _ladder, "table-9"),
    "table-10": experiment("CNNs with residuals: batch size, linear scaling", "2 h", table_10, _ladder, "table-10"),
    "noise-injection": experiment(
        "CNN: the grid of SSGD*'s noise (Section 4.3)", "1.5 h", noise_injection, _noise, "noise-injection", PAPER_NOISE
    ),
    "lamb": experiment("CNN: LAMB under SSGD and DPSGD beside SGD", "3 h", lamb, _ladder, "lamb"),
}
