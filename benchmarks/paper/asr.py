"""The paper's speech experiments: Figures 1b and 10, Tables 2 and 4.

At the paper's scale: Switchboard on 16 GPUs, prepared from Kaldi's files. At CPU scale: read speech prepared by
`benchmarks/asr/prepare.py`, a narrow model, and 16 learners on any number of cores.
"""

from collections.abc import Iterator
from functools import partial

from benchmarks.paper import tables
from benchmarks.paper.cells import Net, by_batch, by_rate, with_noise
from benchmarks.paper.experiment import Experiment, Outcomes
from benchmarks.paper.tables import LOSS

SWB300 = Net("SWB-300", "asr", "swb300")
SWB2000 = Net("SWB-2000", "asr", "swb2000")
READ_SPEECH = Net("read speech, narrow", "asr", "speech-cpu")
TABLE_2 = by_batch([SWB300, SWB2000], (2048, 4096, 8192), base=256)
TABLE_2_CPU = by_batch([READ_SPEECH], (64, 128, 256), base=32)
# No table of limits: in so few steps small learning rates learn little too. And a run can get half of the best run's
# improvement without learning any phonetics, since much of the loss does not depend on it.
SWEEP_REPORT = partial(tables.sweep_report, LOSS, "rate", limits=False)


def _with_epochs(outcomes: Outcomes) -> Iterator[str]:
    """Report the epochs of each batch too: with equal steps smaller batches see less data."""
    yield from SWEEP_REPORT(outcomes)
    epochs = {dict(cell.row)["batch"]: runs[-1].number("epochs") for cell, runs in outcomes.done.items()}
    yield "Epochs: " + ", ".join(f"{number:.2g} at a batch of {batch}" for batch, number in epochs.items()) + "."


EXPERIMENTS = [
    Experiment(
        "figure-1b",
        "asr",
        "2 h",
        "speech: SSGD, SSGD*, DPSGD where SSGD collapses",
        partial(tables.best_noise, LOSS),
        cpu=by_rate([READ_SPEECH], 256, [8], with_noise(1e-3, 1e-2, 3e-2, 0.1)),
        paper=by_rate([SWB300], 8192, [32], with_noise(1e-3, 3e-3, 1e-2, 3e-2, 0.1)),  # Section 4.3 has 0.01
    ),
    Experiment(
        "table-2", "asr", "1 h", "speech: batch size, linear scaling", _with_epochs, cpu=TABLE_2_CPU, paper=TABLE_2
    ),
    Experiment(
        "figure-10",
        "asr",
        "1 h",
        "speech: loss by step, Table 2's runs",
        partial(tables.curves, LOSS),
        cpu=TABLE_2_CPU,
        paper=TABLE_2,
    ),
    # At the linearly scaled rate, a half, a quarter and an eighth of it
    Experiment(
        "table-4",
        "asr",
        "2.5 h",
        "speech: learning rate, largest batch",
        SWEEP_REPORT,
        cpu=by_rate([READ_SPEECH], 256, (8, 4, 2, 1)),
        paper=by_rate([SWB300], 4096, (16, 8, 4, 2)) + by_rate([SWB300, SWB2000], 8192, (32, 16, 8, 4)),
    ),
]
