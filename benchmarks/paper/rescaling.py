"""Experiments on whether `rescale_updates` gives SSGD's model at SSGD's learning rate, in fine-tuning.

None of these tasks was used to choose the rule. benchmarks/README.md has the commands.
"""

from collections.abc import Sequence
from functools import partial

from benchmarks.paper import pretrained
from benchmarks.paper.cells import SSGD, Cell, Method, Net, dpsgd
from benchmarks.paper.experiment import Experiment, Scale
from benchmarks.paper.launch import Job
from benchmarks.paper.pretrained import LEARNERS, ONLY_THE_RESULT, SWEEP_REPORT
from benchmarks.paper.tables import ACCURACY, LOSS, Measure

RESCALED = dpsgd("DPSGD, rescaled", "rescale_updates=true", style="ssgd-star")
COMPRESSED = dpsgd("DPSGD, rescaled, compression=64", "rescale_updates=true", "compression=64", style="adpsgd")


def _cell_by_cell(cells: Sequence[Cell], _scale: Scale, seeds: Sequence[int]) -> list[Job]:
    """Return the runs at the usual learning rate first, so that an interrupted queue has all seeds of these."""
    return [cell.job(seed) for cell in cells for seed in seeds]


def _experiment(name: str, net: Net, usual: float, measure: Measure, *more: tuple[Method, int]) -> Experiment:
    cells = [
        Cell(net, method, LEARNERS, (("rate", f"{factor}x"),), ("--lr", f"{factor * usual:g}", *ONLY_THE_RESULT))
        for method, factor in ((RESCALED, 1), *more, (RESCALED, 16))
    ]
    report = partial(SWEEP_REPORT, measure, "rate")
    return Experiment(name, "rescaling", "30 min", f"rescale_updates: {net.label}", report, cells, plan=_cell_by_cell)


EXPERIMENTS = [
    _experiment("rescaling-resnet", pretrained.RESNET, 1e-3, ACCURACY, (SSGD, 1), (COMPRESSED, 1)),
    _experiment("rescaling-encoder", pretrained.ENCODER, 5e-5, ACCURACY),
    _experiment("rescaling-gpt2", pretrained.GPT2, 5e-5, LOSS),
]
