"""Training over a slow link: the wall time and the final held-out loss of DPSGD, and of what people use there today.

No method here depends on when a message arrives, so the loss does not depend on the network. Runs on one host
choose the learning rates. Time and loss are those of whole runs on emulated hosts, one for each learner.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from benchmarks.paper import cv, nlp
from benchmarks.paper.cells import SSGD, Cell, Method, Net, dpsgd, file_name, settings
from benchmarks.paper.experiment import Experiment, Outcomes, Scale, markdown
from benchmarks.paper.launch import Job
from benchmarks.paper.mixing import AFTER
from benchmarks.paper.runtime import seconds_a_step
from horovod_dpsgd.report import table

LEARNERS, LINK = 4, "20mbit"
SELDOM = ("local_steps=10", "compression=bfloat16")
LOCAL = ("topology=complete", *SELDOM, AFTER)
DDP = replace(SSGD, label="DDP", uses_mpi=False)
EVERY_TENTH = (
    dpsgd("DPSGD, 10 local steps", *SELDOM),
    dpsgd("local SGD", *LOCAL),
    dpsgd("DiLoCo", *LOCAL, "outer_lr=0.7", "outer_momentum=0.5"),
)
POWER_SGD = replace(DDP, label="DDP, PowerSGD", arguments=(*DDP.arguments, *settings("power_sgd_rank=2")))
FEW_BYTES = (*EVERY_TENTH, POWER_SGD)
RESCALED = "rescale_updates=true"
COMPRESSED = (
    dpsgd("DPSGD, compression=64", RESCALED, "compression=64"),
    dpsgd("DPSGD, compression=64, mix_after_update", RESCALED, "compression=64", AFTER),
)
METHODS = (DDP, dpsgd("DPSGD, rescaled", RESCALED), *COMPRESSED, *FEW_BYTES)
AT_THE_HIGHER_RATE = ("DDP", "DPSGD, rescaled", "local SGD", *(method.label for method in COMPRESSED))


@dataclass(frozen=True)
class Goal:
    """A task and its learning rates.

    The first seed tries all `rates`. The others use the one that ended lower: the first, or that in `others`.
    longer: the steps of further runs, in which the methods that send few bytes can make up for their higher loss.
    """

    net: Net
    rates: tuple[str, ...]
    others: Mapping[str, str]
    longer: int = 0

    def experiment(self, name: str, folder: str) -> Experiment:
        tuning = [self._cell(method, rate) for method in METHODS for rate in self.rates]
        cells = [*tuning, *self._rows]
        return Experiment(name, folder, "1 h", "time and loss over a slow link", self.report, cells,
                          plan=self.jobs, about=lambda _cell, run: {"run": run.folder.name})  # fmt: skip

    def _cell(self, method: Method, rate: str = "", steps: int = 0) -> Cell:
        rate = rate or self.others.get(method.label, self.rates[0])
        name = f"slow-links-{self.net.recipe}-{file_name(method.label)}-{rate}" + (f"-{steps}-steps" if steps else "")
        words = ("--lr", rate, *settings("eval_every=0", "eval_own=false", "checkpoint_at_end=false"))
        return Cell(self.net, method, LEARNERS, (), words + (("--max-steps", str(steps)) if steps else ()), name)

    @property
    def _rows(self) -> list[Cell]:
        longer = [self._cell(method, steps=self.longer) for method in FEW_BYTES if self.longer]
        return [_over_link(cell) for cell in (*map(self._cell, METHODS), *longer)]

    def jobs(self, cells: Sequence[Cell], _scale: Scale, seeds: Sequence[int]) -> list[Job]:
        """Return the runs on one host, then those over the link. Runs that can share a launch follow each other."""
        jobs = [cell.job(seed) for seed in seeds for cell in cells if seed == seeds[0] or cell.link]
        return sorted(jobs, key=lambda job: (job.hosts, not job.uses_mpi))

    def report(self, outcomes: Outcomes) -> Iterator[str]:
        rows = []
        for cell in self._rows:
            if not (runs := outcomes.runs[cell]):
                continue
            result, seconds = runs[0].result, [run.result["steps"] * seconds_a_step(run) for run in runs]
            rows.append({
                "method": cell.method.label,
                "learning rate": result["lr"],
                "steps": result["steps"],
                "MB per step": f"{result['bytes_sent_per_step'] / 1e6:.3f}",
                "final held-out loss": table.median_and_range([run.heldout_loss for run in runs], 2),
                "seconds": table.median_and_range(seconds, 0),
                "runs": len(runs),
            })  # fmt: skip
        yield f"{self.net.label}: {LEARNERS} learners on as many emulated hosts, with links of {LINK}. Median (range)."
        yield markdown(rows)


def _over_link(cell: Cell) -> Cell:
    return replace(cell, called=f"{cell.name}-{LINK}", hosts=LEARNERS, link=LINK)


VGG11 = replace(cv.PLAIN, options=settings("data_options.channels_last=true"))
GOALS = {
    "cifar10": Goal(VGG11, ("0.025", "0.05"), {}),
    "novels": Goal(nlp.NOVELS, ("0.003", "0.006"), dict.fromkeys(AT_THE_HIGHER_RATE, "0.006"), 800),
}
EXPERIMENTS = [goal.experiment(f"slow-links-{task}", "slow-links") for task, goal in GOALS.items()]
