"""Compare DPSGD's time to the target with Horovod's, in a table and a figure."""

from dataclasses import dataclass
from statistics import median

import numpy as np
from matplotlib.figure import Figure

from benchmarks.measurements.time_to_loss.times import Method, StepTimes, Timed, fastest
from horovod_dpsgd.report.table import markdown, median_and_range

SLOWNESSES = np.geomspace(0.25, 64, 400)
GIGABITS = 32  # of a billion weights in float32


@dataclass
class Comparison:
    """The methods, and the step times that were measured on two hosts.

    Attributes:
        horovod: Horovod with each of its batches.
        dpsgd: DPSGD with each compression, the least first.
        measured: The step times, by the slowness of the link.
    """

    horovod: list[Method]
    dpsgd: list[Method]
    measured: dict[float, StepTimes]

    @property
    def overhead(self) -> float:
        """What a step of DPSGD takes beyond its computation, on the fastest link that was measured."""
        on_fastest_link = self.measured[min(self.measured)]
        return median(on_fastest_link[self.dpsgd[0].name]) - 1

    def race(self, slowness: float, measured: StepTimes) -> tuple[Timed, Timed]:
        """Return Horovod with its best batch for a link, and DPSGD with the least compression that fits it."""
        fitting = (method for method in self.dpsgd if method.compression and method.compression >= slowness)
        link = slowness, self.overhead, measured
        return fastest(self.horovod, *link), fastest([next(fitting, self.dpsgd[-1])], *link)

    def ratios(self, slowness: float, measured: StepTimes) -> list[float]:
        """Return DPSGD's time over Horovod's, for each seed."""
        horovod, dpsgd = self.race(slowness, measured)
        return [ours / theirs for ours, theirs in zip(dpsgd.times, horovod.times, strict=True)]

    def break_even(self) -> float:
        """Return the calculated slowness from which DPSGD is sooner. It is infinite if there is none."""
        for slowness in SLOWNESSES:
            if median(self.ratios(slowness, {})) < 1:
                return float(slowness)
        return np.inf

    def table(self) -> str:
        rows = []
        for slowness, measured in sorted(self.measured.items()):
            horovod, dpsgd = self.race(slowness, measured)
            row = [f"{slowness:g}", f"{horovod.method.batch}x", *_cells(horovod)]
            row += [f"{dpsgd.method.compression:g}", *_cells(dpsgd)]
            rows.append([*row, median_and_range(self.ratios(slowness, measured), 2)])
        times = ["Its step", "Its time"]
        columns = ["Steps to send a model", "Horovod's best batch", *times, "DPSGD's N", *times, "DPSGD over Horovod"]
        return markdown(columns, rows)

    def figure(self) -> Figure:
        figure = Figure(figsize=(7, 4), layout="constrained")
        axes = figure.subplots()
        axes.axhline(1, color="gray", linewidth=1)
        curve = [median(self.ratios(slowness, {})) for slowness in SLOWNESSES]
        label = f"calculated: sooner below {GIGABITS / self.break_even():.0f} Gbit/s"
        axes.plot(GIGABITS / SLOWNESSES, curve, label=label)
        rates = [GIGABITS / slowness for slowness in self.measured]
        points = [median(self.ratios(slowness, times)) for slowness, times in self.measured.items()]
        axes.plot(rates, points, "o", color="C0", label="with measured step times")

        axes.text(0.5, 1.03, "Horovod is sooner", color="gray")
        axes.text(0.5, 0.97, "DPSGD is sooner", color="gray", verticalalignment="top")
        axes.set(xscale="log", xlim=(0.45, 128), ylim=(0, None), ylabel="time to the same loss, DPSGD over Horovod")
        axes.set_xlabel("link in Gbit/s, scaled to a billion weights and one second of computation per step")
        ticks = [0.5, 1, 2, 5, 10, 25, 50, 100]
        axes.set_xticks(ticks, labels=list(map(str, ticks)))
        axes.minorticks_off()
        axes.legend(loc="lower right", frameon=False)
        return figure


def _cells(timed: Timed) -> list[str]:
    step = f"{timed.step:.2f}"
    if not timed.is_measured:
        step += " (calculated)"
    return [step, f"{median(timed.times):.2f}"]
