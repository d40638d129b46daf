"""The paper's experiments with convolutional networks: Figures 1a and 9, Tables 1, 3, 9 and 10, noise injection, LAMB.

At the paper's scale: ImageNet-1K and CIFAR-10 on 16 GPUs, with its batch sizes. At CPU scale: 10,000 images of
CIFAR-10, shrunk to 16 x 16, narrow networks, and 16 learners on any number of cores; the largest batch, 1,024, is 32
times the base batch, as the paper's 8,192 is. One network has a rough loss landscape (no BatchNorm, no residuals), as
the paper's AlexNet and VGG11. The others have smooth ones.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from benchmarks.paper import tables
from benchmarks.paper.cells import DPSGD, SSGD, Cell, Method, Net, by_batch, by_rate, settings, with_noise
from benchmarks.paper.experiment import Experiment
from benchmarks.paper.tables import ACCURACY


def network(label: str, recipe: str, model: str, *changes: str) -> Net:
    return Net(label, "cv", recipe, settings(f"model={model}", *changes))


def narrow(label: str, model: str, width: float) -> Net:
    return network(label, "cifar10-cpu", model, f"model_options.width={width:g}")


def evaluated(cell: Cell) -> Cell:
    """Let runs evaluate after every second epoch, or at the paper's scale after every tenth, unless they say when."""
    batch = int(dict(cell.row)["batch"])
    if "--eval-every" in cell.arguments:
        return cell
    if cell.net.recipe == "cifar10-cpu":
        return cell.plus("--eval-every", str(2 * (10_000 // batch)))
    images = 50_000 if cell.net.recipe == "cifar10" else 1_281_167
    return cell.plus(
        "--eval-every", str(10 * (images // batch)), "--checkpoint-every", "0", "--checkpoint-minutes", "30"
    )


ALEXNET, VGG11 = (network(name, "imagenet-low-rate", name.lower()) for name in ("AlexNet", "VGG11"))
VGG11_BN = network("VGG11-BN", "imagenet", "vgg11-bn")
ROUGH = (ALEXNET, VGG11, VGG11_BN)
SMOOTH = [
    network(name, "imagenet", name.lower().replace("-", "")) for name in ("ResNet-50", "ResNeXt-50", "DenseNet-161")
]
# The version of 2019 has the model size that the paper is remembered to give (not confirmed)
EFFICIENTNET = network("EfficientNet-B0 (2019)", "cifar10", "efficientnet-b0-2019")

PLAIN = Net("VGG11, narrow", "cv", "cifar10-cpu")
PLAIN_BN = Net("VGG11-BN, narrow", "cv", "cifar10-cpu", ("--set", "model_options.batch_norm=true"))
RESNET18_CPU = narrow("ResNet-18, narrow", "resnet18", 0.125)
# A step takes three times as long as VGG11's; at a width of 0.5 six times
EFFICIENTNET_CPU = narrow("EfficientNet-B0 (2019), narrow", "efficientnet-b0-2019", 0.25)

# The networks of Appendix E.
# The model, and its width at CPU scale. Not confirmed: the version of EfficientNet-B0, and that SENet-18 is the tenth.
MODELS = {
    "EfficientNet-B0 (2019)": ("efficientnet-b0-2019", 0.25),
    "VGG-19": ("vgg19", 0.125),
    "ResNet-18": ("resnet18", 0.125),
    "DenseNet-121": ("densenet121", 0.125),
    "MobileNet": ("mobilenet", 0.25),
    "MobileNetV2": ("mobilenetv2", 0.25),
    "ShuffleNet": ("shufflenet-g2", 0.25),
    "GoogLeNet": ("googlenet", 0.125),
    "ResNeXt-29": ("resnext29-2x64d", 0.125),
    "SENet-18": ("senet18", 0.125),
}
# Evaluating the sixteen learners' own models would take longer than four epochs of training.
SHORT = ("--epochs", "4", "--set", "warmup_epochs=1", "--set", "decay_epochs=[3]", "--set", "eval_own=false")
ALL = [network(label, "cifar10", model) for label, (model, _) in MODELS.items()]
ALL_CPU = [narrow(f"{label}, width {width:g}, short", model, width) for label, (model, width) in MODELS.items()]

RATES = (32, 16, 8, 4)  # Table 3
# Section 4.3: some 20 settings from 10 to 0.00001, by bisection, of which the paper names only the best, 0.04
NOISY = with_noise(1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 0.01, 0.03, 0.04, 0.1, 0.3, 1, 3, 10)
# At half the linearly scaled rate, where DPSGD converges and SSGD does not (Table 3)
NOISE_CPU = by_rate([PLAIN], 1024, [16], with_noise(1e-4, 1e-3, 3e-3, 1e-2, 3e-2, 0.1, 1))
# The paper's rates for LAMB are not known. 0.01 is that of You et al. (2020) for ResNet-50 at batch 16,384.
LAMB_RATES = (0.003, 0.01, 0.03)
LAMB = ("--optimizer", "lamb", "--set", "momentum=0", "--set", "weight_decay=0.01", "--set", "warmup_from=0")
SSGD_LAMB = Method("SSGD, LAMB", (*SSGD.arguments, *LAMB), "ssgd-lamb")
DPSGD_LAMB = Method("DPSGD, LAMB", (*DPSGD.arguments, *LAMB), "dpsgd-lamb")

TABLE_1 = by_batch(ROUGH, (2048, 4096, 8192), base=256)
TABLE_1 += [replace(cell, baseline=True) for cell in by_rate(ROUGH, 256, [1], [SSGD])]
TABLE_1_CPU = by_batch([PLAIN, PLAIN_BN], (256, 512, 1024), base=32)
TABLE_1_CPU += [  # one learner: sixteen would have two images each
    replace(cell, baseline=True, learners=1).plus("--eval-every", "312")
    for cell in by_rate([PLAIN, PLAIN_BN], 32, [1], [SSGD])
]


def _beside_lamb(net: Net, batch: int, base_rate: float) -> list[Cell]:
    rates = [lr / base_rate for lr in LAMB_RATES]
    return by_rate([net], batch, rates, (SSGD_LAMB, DPSGD_LAMB)) + by_rate([net], batch, RATES)


def _longer(label: str, rates: Sequence[int], eval_every: int, *changes: str) -> list[Cell]:
    """Return runs of VGG11 with a warm-up of 270 steps, to see whether short runs explain what differs from the paper.

    The usual runs have 216 steps, 27 of them warm-up. The paper's have 15,600 and 780.
    """
    changes = ("warmup_epochs=30", *changes, "data_options.channels_last=true")
    net = network(f"{PLAIN.label}, {label}", "cifar10-cpu", "vgg11-plain", *changes)
    cells = [cell.plus("--eval-every", str(eval_every)) for cell in by_rate([net], 1024, rates)]
    # SSGD's steps depend on the whole batch only, and two learners are faster on two cores
    return [replace(cell, learners=2) if cell.method == SSGD else cell for cell in cells]


USUAL_REST = ("epochs=51", "decay_epochs=[43,48]")  # after the long warm-up, as many steps as the usual runs have
SWEEP_REPORT = partial(tables.sweep_report, ACCURACY, "rate")
BEST_NOISE = partial(tables.best_noise, ACCURACY)
ROWS = [
    Experiment(
        "figure-1a",
        "cv",
        "1.5 h",
        "CNN: accuracy of SSGD, SSGD*, DPSGD where SSGD collapses",
        BEST_NOISE,
        cpu=NOISE_CPU,  # the best noise is not known before
        paper=by_rate([EFFICIENTNET], 8192, [64], with_noise(0.04)),
    ),
    Experiment(
        "table-1", "cv", "5 h", "CNNs: batch size, linear scaling", SWEEP_REPORT, cpu=TABLE_1_CPU, paper=TABLE_1
    ),
    Experiment(
        "figure-9",
        "cv",
        "5 h",
        "CNNs: accuracy by step, Table 1's runs",
        partial(tables.curves, ACCURACY),
        cpu=TABLE_1_CPU,
        paper=TABLE_1,
    ),
    Experiment(
        "table-3",
        "cv",
        "4 h",
        "CNNs: learning rate, largest batch",
        SWEEP_REPORT,
        cpu=by_rate([PLAIN, PLAIN_BN], 1024, (64, *RATES)),  # one more, to see the limits of both algorithms
        paper=by_rate(ROUGH, 8192, RATES),
    ),
    Experiment(
        "table-9",
        "cv",
        "5 h",
        "EfficientNet-B0 on CIFAR-10: learning rate",
        SWEEP_REPORT,
        cpu=by_rate([EFFICIENTNET_CPU], 1024, RATES),
        paper=by_rate([EFFICIENTNET], 8192, (64, 32, 16, 8)),  # not confirmed: the appendix could not be read
    ),
    Experiment(
        "table-10",
        "cv",
        "2 h",
        "CNNs with residuals: batch size, linear scaling",
        SWEEP_REPORT,
        cpu=by_batch([RESNET18_CPU], (256, 512, 1024), base=32),
        paper=by_batch(SMOOTH, (2048, 4096, 8192), base=256),
    ),
    Experiment(
        "noise-injection",
        "cv",
        "1.5 h",
        "CNN: the grid of SSGD*'s noise (Section 4.3)",
        BEST_NOISE,
        cpu=NOISE_CPU,
        paper=by_rate([EFFICIENTNET], 8192, [64], NOISY) + by_rate(ROUGH, 8192, [32], NOISY),
    ),
    Experiment(
        "lamb",
        "cv",
        "3 h",
        "CNN: LAMB under SSGD and DPSGD beside SGD",
        SWEEP_REPORT,
        cpu=_beside_lamb(PLAIN, 1024, 0.00625),
        paper=_beside_lamb(VGG11, 8192, 0.01),
    ),
    # Without limits: after four epochs a slow start cannot be told from a failure
    Experiment(
        "cifar10",
        "cv",
        "4 h",
        "CIFAR-10: all ten networks by batch size",
        partial(tables.sweep_report, ACCURACY, "batch size", limits=False),
        cpu=[cell.plus(*SHORT) for cell in by_batch(ALL_CPU, (256, 1024), base=32)],
        paper=by_batch(ALL, (1024, 2048, 4096, 8192), base=128),
    ),
    Experiment(
        "long-warmup",
        "cv",
        "2 h",
        "CNN: ten times the warm-up",
        SWEEP_REPORT,
        by_rate([PLAIN], 1024, (64, *RATES)) + _longer("ten times the warm-up", (128, 64, 32), 51, *USUAL_REST),
    ),
    Experiment(
        "no-momentum",
        "cv",
        "1.5 h",
        "CNN: ten times the warm-up, without momentum",
        SWEEP_REPORT,
        _longer("ten times the warm-up, no momentum", (128, 64, 32), 51, *USUAL_REST, "momentum=0"),
    ),
    Experiment(
        "long-runs",
        "cv",
        "1 h",
        "CNN: five times the steps",
        SWEEP_REPORT,
        _longer("five times the steps", [64], 108, "epochs=120", "decay_epochs=[80,105]"),
    ),
]
EXPERIMENTS = [replace(row, cpu=[*map(evaluated, row.cpu)], paper=[*map(evaluated, row.paper)]) for row in ROWS]
