"""Experiments on whether DPSGD reaches DDP's loss in the same steps, with and without compression.

Runs of a seed see the same samples.
"""

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace

from benchmarks.paper import nlp
from benchmarks.paper.cells import Cell, Method, Net, dpsgd, settings
from benchmarks.paper.experiment import Experiment, Outcomes, Scale
from benchmarks.paper.launch import Job
from benchmarks.paper.pretrained import ONLY_THE_RESULT
from benchmarks.paper.slow_links import COMPRESSED, DDP, LEARNERS, RESCALED
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.report.table import median_and_range

WHOLE = dpsgd("DPSGD, whole weights", RESCALED)
ALONE = Method("One learner alone", ("--algo", "ssgd", *settings("batch_size=4")), "ssgd", uses_mpi=False)
GPT2_OPTIONS = settings("batch_size=16", "max_steps=64", "warmup=6", "data_options.heldout_blocks=256")
GPT2 = Net("distilgpt2", "nlp", "fine-tune-gpt2", GPT2_OPTIONS)


def _cell(net: Net, method: Method, lr: str) -> Cell:
    arguments = ("--lr", lr, "--eval-every", "0", *ONLY_THE_RESULT)
    return Cell(net, method, 1 if method == ALONE else LEARNERS, (("lr", lr),), arguments)


# DPSGD takes DDP's best learning rate, as somebody who comes from DDP would
TUNED = [_cell(GPT2, method, "0.00005") for method in (DDP, WHOLE, COMPRESSED, ALONE)]
ALSO_TRIED = [_cell(GPT2, DDP, lr) for lr in ("0.0001", "0.0002")]
ALSO_TRIED += [_cell(GPT2, ALONE, lr) for lr in ("0.000025", "0.0001")]
LONG_WARMUP = replace(nlp.NOVELS, label="twice the warm-up", options=("--warmup", "200"))
SMALL = [_cell(nlp.NOVELS, method, "0.006") for method in (DDP, WHOLE, COMPRESSED)]
SMALL += [_cell(LONG_WARMUP, method, "0.006") for method in (DDP, COMPRESSED)]


def _jobs(cells: Sequence[Cell], _scale: Scale, seeds: Sequence[int]) -> list[Job]:
    return [cell.job(seed) for cell in cells for seed in (seeds[:1] if cell in ALSO_TRIED else seeds)]


def _paired(outcomes: Outcomes) -> Iterator[str]:
    """Report each cell against the first of its network, which is DDP's."""

    def row(cell: Cell, runs: list[Run]) -> dict[str, str]:
        of_ddp = {run.result["seed"]: run.heldout_loss for run in next(iter(outcomes.of(cell.net).values()))}
        gaps = [run.heldout_loss - of_ddp[run.result["seed"]] for run in runs if run.result["seed"] in of_ddp]
        error = f" ± {statistics.stdev(gaps) / len(gaps) ** 0.5:.3f}" if len(gaps) > 1 else ""
        return {
            "task": cell.net.label,
            "method": cell.method.label,
            "learning rate": cell.swept_value,
            "held-out loss": median_and_range([run.heldout_loss for run in runs], 3),
            "above DDP": f"{statistics.fmean(gaps):+.3f}{error}" if any(gaps) else "",
            "by seed": ", ".join(f"{run.heldout_loss:.2f}" for run in runs),
        }

    yield "Median (range) of the seeds. Above DDP: the mean difference of runs with one seed, and its standard error."
    yield outcomes.table(row)


EXPERIMENTS = [
    Experiment("quality-gpt2", "quality", "1 h", "distilgpt2 against DDP", _paired, TUNED + ALSO_TRIED, plan=_jobs),
    Experiment("quality-novels", "quality", "10 min", "a small transformer against DDP", _paired, SMALL, plan=_jobs),
]
