"""A plugin that lists the tests with the most CPU time, including that of the ranks that they start.

The suite is bound by CPU time, and pytest's `--durations` also counts waiting. Forked ranks are children of a server
(preloaded.py), which adds their time to a file. The sshd of the emulated hosts passes on that file's name.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.measurements.harness.fork_server import CPU_LOG


class CpuTime:
    def __init__(self, folder: Path) -> None:
        self._log = folder / "seconds"
        self._log.touch()
        os.environ[CPU_LOG] = str(self._log)
        self._reported = 0.0
        self._by_test: Counter[str] = Counter()

    def _used(self) -> float:
        with_children = sum(os.times()[:4])
        return with_children + sum(map(float, self._log.read_text().split()))

    def pytest_collection_finish(self) -> None:
        self._reported = self._used()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            used = self._used()
            report.cpu_seconds = used - self._reported  # xdist sends a report's attributes to its controller
            self._reported = used
        return report

    def pytest_runtest_logreport(self, report) -> None:
        self._by_test[report.nodeid.partition("@")[0]] += getattr(report, "cpu_seconds", 0.0)

    def pytest_terminal_summary(self, terminalreporter, config) -> None:
        terminalreporter.section(f"CPU time of the tests and their ranks: {self._by_test.total():.0f} s")
        for test, seconds in self._by_test.most_common(config.getoption("cpu_times")):
            terminalreporter.line(f"{seconds:6.1f} s  {test}")
