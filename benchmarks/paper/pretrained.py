"""Fine-tuning of pretrained models, which the paper does not have: SSGD and DPSGD at the usual rate and above it.

Each model is trained in full and by LoRA. results/pretrained/README.md says what --data-dir must hold.
"""

from dataclasses import replace
from functools import partial

from benchmarks.paper import tables
from benchmarks.paper.cells import BOTH, SSGD, Cell, Net, settings
from benchmarks.paper.experiment import Experiment
from benchmarks.paper.tables import ACCURACY, LOSS

LEARNERS = 4
# By the factor on the usual rate. SSGD at 8 tells whether DPSGD at 16 only takes smaller steps
METHODS = {1: BOTH, 4: BOTH, 8: (SSGD,), 16: BOTH}
ONLY_THE_RESULT = settings("eval_own=false", "checkpoint_at_end=false")
PLAIN = settings("rescale_updates=false", "scale_clipping=false")  # unlike the recipes, as in the paper
GPT2 = Net("distilgpt2", "nlp", "fine-tune-gpt2", (*PLAIN, "--max-steps", "30"))
RESNET = Net("ResNet-18", "cv", "fine-tune-resnet", (*PLAIN, "--max-steps", "80"))
ENCODER = Net("MiniLM", "nlp", "fine-tune-encoder", (*PLAIN, "--batch-size", "16", "--max-steps", "100"))


def _lora(net: Net) -> Net:
    options = (*net.options, *settings("model_options.lora_rank=8"))
    return replace(net, label=f"{net.label}, LoRA", options=options)


def _by_rate(net: Net, usual: float, usual_for_lora: float) -> list[Cell]:
    return [
        Cell(tuned, method, LEARNERS, (("rate", f"{factor}x"),), ("--lr", f"{factor * rate:g}", *ONLY_THE_RESULT))
        for tuned, rate in ((net, usual), (_lora(net), usual_for_lora))
        for factor, methods in METHODS.items()
        for method in methods
    ]


SWEEP_REPORT = partial(tables.sweep_report, limits=False)
EXPERIMENTS = [
    Experiment(
        "pretrained-gpt2",
        "pretrained",
        "40 min",
        "fine-tuning: distilgpt2 on novels",
        partial(SWEEP_REPORT, LOSS, "rate"),
        _by_rate(GPT2, 5e-5, 5e-4),
    ),
    Experiment(
        "pretrained-resnet",
        "pretrained",
        "40 min",
        "fine-tuning: ResNet-18 on CIFAR-10",
        partial(SWEEP_REPORT, ACCURACY, "rate"),
        _by_rate(RESNET, 1e-3, 1e-3),
    ),
    Experiment(
        "pretrained-encoder",
        "pretrained",
        "40 min",
        "fine-tuning: MiniLM tells novels apart",
        partial(SWEEP_REPORT, ACCURACY, "rate"),
        _by_rate(ENCODER, 5e-5, 5e-4),
    ),
]
