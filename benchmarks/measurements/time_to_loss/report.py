"""Compare DPSGD's time to the target with Horovod's, in a table and a figure."""

from dataclasses import dataclass
from statistics import median

import numpy as np
from matplotlib.figure import Figure

from benchmarks.measurements.time_to_loss.times import Method, StepTimes, Timed, fastest
from horovod_dpsgd.report.table import markdown, median_and_range

MEASURED_HOSTS = 2
SLOWNESSES = np.geomspace(0.25, 32, 400)
GIGABITS = 32  # of a billion weights in float32


@dataclass
class Comparison:
    """The methods, and the step times that were measured on two hosts.

    Attributes:
        horovod: Horovod with each of its batches.
        dpsgd: What `auto` chooses, by the number of hosts.
        measured: The step times, by the slowness of the link.
    """

    horovod: list[Method]
    dpsgd: dict[int, Method]
    measured: dict[float, StepTimes]

    @property
    def overhead(self) -> float:
        """What a step of DPSGD takes beyond its computation, on the fastest link that was measured."""
        on_fastest_link = self.measured[min(self.measured)]
        return median(on_fastest_link[self.dpsgd[MEASURED_HOSTS].name]) - 1

    def race(self, slowness: float, hosts: int, measured: StepTimes) -> tuple[Timed, Timed]:
        """Return Horovod with its best batch for a link, and DPSGD."""
        link = slowness, hosts, self.overhead, measured
        return fastest(self.horovod, *link), fastest([self.dpsgd[hosts]], *link)

    def ratios(self, slowness: float, hosts: int, measured: StepTimes) -> list[float]:
        """Return DPSGD's time over Horovod's, for each seed."""
        horovod, dpsgd = self.race(slowness, hosts, measured)
        return [ours / theirs for ours, theirs in zip(dpsgd.times, horovod.times, strict=True)]

    def break_even(self, hosts: int) -> float:
        """Return the calculated slowness from which DPSGD is sooner. It is infinite if there is none."""
        for slowness in SLOWNESSES:
            if median(self.ratios(slowness, hosts, {})) < 1:
                return float(slowness)
        return np.inf

    def table(self) -> str:
        rows = []
        for hosts in self.dpsgd:
            for slowness in sorted(self.measured):
                measured = self.measured[slowness] if hosts == MEASURED_HOSTS else {}
                horovod, dpsgd = self.race(slowness, hosts, measured)
                ratio = median_and_range(self.ratios(slowness, hosts, measured), 2)
                rows.append(
                    [str(hosts), f"{slowness:g}", f"{horovod.method.batch}x", *_cells(horovod), *_cells(dpsgd), ratio]
                )
        of_horovod = ["Horovod's best batch", "Its step", "Its time"]
        return markdown(
            ["Hosts", "Steps to send a model", *of_horovod, "DPSGD's step", "Its time", "DPSGD over Horovod"], rows
        )

    def figure(self) -> Figure:
        figure = Figure(figsize=(7, 4), layout="constrained")
        axes = figure.subplots()
        axes.axhline(1, color="gray", linewidth=1)
        for hosts in self.dpsgd:
            curve = [median(self.ratios(slowness, hosts, {})) for slowness in SLOWNESSES]
            label = f"{hosts} hosts, calculated: sooner below {GIGABITS / self.break_even(hosts):.0f} Gbit/s"
            axes.plot(GIGABITS / SLOWNESSES, curve, label=label)
        rates = [GIGABITS / slowness for slowness in self.measured]
        points = [median(self.ratios(slowness, MEASURED_HOSTS, times)) for slowness, times in self.measured.items()]
        axes.plot(rates, points, "o", color="C0", label=f"{MEASURED_HOSTS} hosts, with measured step times")

        axes.text(1.05, 1.03, "Horovod is sooner", color="gray")
        axes.text(1.05, 0.97, "DPSGD is sooner", color="gray", verticalalignment="top")
        axes.set(xscale="log", xlim=(1, 128), ylim=(0, None), ylabel="time to the same loss, DPSGD over Horovod")
        axes.set_xlabel("link in Gbit/s, scaled to a billion weights and one second of computation per step")
        ticks = [1, 2, 5, 10, 25, 50, 100]
        axes.set_xticks(ticks, labels=list(map(str, ticks)))
        axes.minorticks_off()
        axes.legend(loc="lower right", frameon=False)
        return figure


def _cells(timed: Timed) -> list[str]:
    step = f"{timed.step:.2f}"
    if not timed.is_measured:
        step += " (calculated)"
    return [step, f"{median(timed.times):.2f}"]
