"""The paper's speech experiments: Figures 1b and 10, Tables 2 and 4.

At the paper's scale: Switchboard on 16 GPUs, prepared from Kaldi's files. At CPU scale: read speech prepared by
`benchmarks/asr/prepare.py`, a narrow model, and 16 learners on any number of cores.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from benchmarks.paper import cells, paper_tables, tables
from benchmarks.paper.cells import DPSGD, SSGD, Cell, Method, Net, ssgd_star
from benchmarks.paper.experiment import Scale
from benchmarks.paper.tables import LOSS, Outcomes
from horovod_dpsgd.report import figures

LEARNERS = 16  # Section 4
TRAIN = "benchmarks/asr/train.py"
SWB300, SWB2000 = Net("SWB-300", TRAIN, "swb300"), Net("SWB-2000", TRAIN, "swb2000")
READ_SPEECH = Net("read speech, narrow", TRAIN, "speech-cpu")
BATCHES: dict[Scale, tuple[int, ...]] = {"cpu": (64, 128, 256), "paper": (2048, 4096, 8192)}
BASE_BATCH = {READ_SPEECH: 32, SWB300: 256, SWB2000: 256}
# Section 4.3: with 0.01 SSGD* on SWB-300 converges at first
NOISE: dict[Scale, tuple[float, ...]] = {"cpu": (1e-3, 1e-2, 3e-2, 0.1), "paper": (1e-3, 3e-3, 1e-2, 3e-2, 0.1)}


def _cell(net: Net, batch: int, rate: float, method: Method) -> Cell:
    return cells.at_rate(net, batch, rate, method, LEARNERS)


def table_2(scale: Scale) -> list[Cell]:
    """With linear scaling: the rate grows with the batch."""
    nets = {"cpu": [READ_SPEECH], "paper": [SWB300, SWB2000]}[scale]
    return [_cell(n, b, b / BASE_BATCH[n], method) for n in nets for b in BATCHES[scale] for method in (SSGD, DPSGD)]


def table_4(scale: Scale) -> list[Cell]:
    """At the linearly scaled rate, a half, a quarter and an eighth of it."""
    paper = [(SWB300, 4096), (SWB300, 8192), (SWB2000, 8192)]
    places = [(READ_SPEECH, 256)] if scale == "cpu" else paper
    rates = [(net, batch, batch / BASE_BATCH[net] / 2**halves) for net, batch in places for halves in range(4)]
    return [_cell(*rate, method) for rate in rates for method in (SSGD, DPSGD)]


def figure_1b(scale: Scale) -> list[Cell]:
    net, batch = (READ_SPEECH, 256) if scale == "cpu" else (SWB300, 8192)
    methods = [SSGD, DPSGD, *map(ssgd_star, NOISE[scale])]
    return [_cell(net, batch, batch / BASE_BATCH[net], method) for method in methods]


# Without limits: in these few steps small rates learn little too. And a run may come half as far as another without any
# phonetics, since much of the loss is not about phonetics.
_table = tables.over_rates(LOSS, "held-out loss over rate", limits="")


def _by_batch(outcomes: Outcomes, folder: Path, name: str) -> list[str]:
    """Return the report with the epochs of each batch: with equal steps smaller batches see less data."""
    epochs = {cell.row[0][1]: run.number("epochs") for cell, runs in outcomes.runs.items() for run in runs}
    words = ", ".join(f"{number:.2g} at a batch of {batch}" for batch, number in epochs.items())
    return [*_table(outcomes, folder, name), f"Epochs: {words}."]


_curves = partial(tables.curves, measure=LOSS, draw=figures.heldout_losses, caption="held-out loss over steps")


def _noise(outcomes: Outcomes, folder: Path, name: str) -> list[str]:
    return tables.curves_with_best_noise(outcomes, LOSS, figures.heldout_loss, folder, name)


PAPER_TABLE_2 = """The paper's (one run each; 10.37 is ln 32,000, guessing):

| batch | method | SWB-300 | SWB-2000 |
| ----- | ------ | ------- | -------- |
| 2048  | SSGD   | 1.58    | 1.46     |
| 2048  | DPSGD  | 1.59    | 1.45     |
| 4096  | SSGD   | 10.37   | 1.46     |
| 4096  | DPSGD  | 1.60    | 1.47     |
| 8192  | SSGD   | 10.37   | 10.37    |
| 8192  | DPSGD  | 1.66    | 1.47     |"""
PAPER_TABLE_4 = """The paper's (one run each; 10.37 is ln 32,000, guessing):

| batch | alpha | method | SWB-300 | SWB-2000 |
| ----- | ----- | ------ | ------- | -------- |
| 4096  | 1.6   | SSGD   | 10.37   |          |
| 4096  | 1.6   | DPSGD  | 1.60    |          |
| 4096  | 0.8   | SSGD   | 10.37   |          |
| 4096  | 0.8   | DPSGD  | 1.65    |          |
| 4096  | 0.4   | SSGD   | 1.76    |          |
| 4096  | 0.4   | DPSGD  | 1.77    |          |
| 4096  | 0.2   | SSGD   | 1.92    |          |
| 4096  | 0.2   | DPSGD  | 1.94    |          |
| 8192  | 3.2   | SSGD   | 10.37   | 10.37    |
| 8192  | 3.2   | DPSGD  | 1.66    | 1.47     |
| 8192  | 1.6   | SSGD   | 10.37   | 10.37    |
| 8192  | 1.6   | DPSGD  | 1.73    | 1.48     |
| 8192  | 0.8   | SSGD   | 10.37   | 1.51     |
| 8192  | 0.8   | DPSGD  | 1.80    | 1.52     |
| 8192  | 0.4   | SSGD   | 2.05    | 1.58     |
| 8192  | 0.4   | DPSGD  | 2.00    | 1.59     |"""
PAPER_FIGURE_1B = (
    "The paper's (Section 4.3): with noise of 0.01 SSGD on SWB-300 converges for three epochs and then diverges; no "
    "noise helped on SWB-2000. Which of the two its Figure 1b shows is not said in the text."
)


_numbers = partial(paper_tables.paper_lines, measure=LOSS)
_experiment = partial(paper_tables.experiment, "asr", numbers=_numbers)
EXPERIMENTS = {
    "figure-1b": _experiment(
        "speech: SSGD, SSGD*, DPSGD where SSGD collapses", "2 h", figure_1b, _noise, "figure-1b", PAPER_FIGURE_1B
    ),
    "table-2": _experiment("speech: batch size, linear scaling", "1 h", table_2, _by_batch, "table-2", PAPER_TABLE_2),
    "figure-10": _experiment("speech: loss by step, Table 2's runs", "1 h", table_2, _curves, "figure-10"),
    "table-4": _experiment("speech: learning rate, largest batch", "2.5 h", table_4, _table, "table-4", PAPER_TABLE_4),
}
