"""Does `rescale_updates` give SSGD's model at SSGD's learning rate, and still train where SSGD collapses?

None of these tasks was used to choose the rule. results/rescaling/README.md has the commands.
"""

from __future__ import annotations

from functools import partial
from itertools import product

from benchmarks.paper import nlp, pretrained, tables
from benchmarks.paper.cells import DPSGD, SSGD, Cell, Method, Net, by_warmup, dpsgd
from benchmarks.paper.experiment import Experiment
from benchmarks.paper.tables import ACCURACY, LOSS

RESCALED = dpsgd("DPSGD, rescaled", "rescale_updates=true", style="ssgd-star")
ALL = (SSGD, DPSGD, RESCALED)
LADDER = partial(tables.ladder, limits=False)


def _by_rate(net: Net, usual: float, factors: tuple[float, ...], methods: tuple[Method, ...]) -> list[Cell]:
    options = (*pretrained.ONLY_THE_RESULT, "--eval-every", "0")
    return [
        Cell(net, method, pretrained.LEARNERS, (("rate", f"{factor:g}x"),), ("--lr", f"{factor * usual:g}", *options))
        for factor, method in product(factors, methods)
    ]


EXPERIMENTS = [
    Experiment("rescaling-rates", "rescaling", "20 min", "rescale_updates: a transformer by the learning rate",
               partial(LADDER, LOSS, "rate"), _by_rate(nlp.NOVELS, 0.006, (0.5, 1, 2, 4), ALL)),
    Experiment("rescaling-warmup", "nlp", "30 min", "rescale_updates: 16 learners, by the warm-up",
               partial(LADDER, LOSS, "warm-up"), by_warmup([nlp.NOVELS], (100, 25), ALL), results="rescaling"),
    Experiment("rescaling-resnet", "rescaling", "20 min", "rescale_updates: fine-tuning ResNet-18",
               partial(LADDER, ACCURACY, "rate"), _by_rate(pretrained.RESNET, 1e-3, (1, 16), (SSGD, RESCALED))),
    Experiment("rescaling-encoder", "rescaling", "20 min", "rescale_updates: fine-tuning MiniLM",
               partial(LADDER, ACCURACY, "rate"), _by_rate(pretrained.ENCODER, 5e-5, (1, 16), (SSGD, RESCALED))),
    Experiment("rescaling-gpt2", "rescaling", "20 min", "rescale_updates: fine-tuning distilgpt2",
               partial(LADDER, LOSS, "rate"), _by_rate(pretrained.GPT2, 5e-5, (1, 16), (SSGD, RESCALED))),
]  # fmt: skip
