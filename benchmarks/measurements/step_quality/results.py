"""The stored losses of runs, each with a digest of the code that has trained it."""

import ast
import hashlib
import math
from dataclasses import asdict
from pathlib import Path

from benchmarks.measurements.comparison.learner import language_task
from benchmarks.measurements.harness.store import ResultStore
from benchmarks.measurements.step_quality.training import BETA_1, COMPRESSION, RunSettings, train
from horovod_dpsgd.terminal.progress import say

DEFAULT_WIDTH = 64
OF_OLDER_LINES = {"width": DEFAULT_WIDTH, "compression": COMPRESSION, "beta_1": BETA_1, "pairs": "matching"}
ROOT = Path(__file__).parents[3]
SOURCES = (  # the code that decides a run's loss
    "benchmarks/measurements/stacked/learners.py",
    "benchmarks/measurements/step_quality/llama.py",
    "benchmarks/measurements/step_quality/training.py",
    "horovod_dpsgd/algorithms/base.py",
    "horovod_dpsgd/algorithms/outer.py",
    "horovod_dpsgd/algorithms/rescaling/*.py",
    "horovod_dpsgd/gossip/codecs/*.py",
    "horovod_dpsgd/parameters.py",
    "horovod_dpsgd/topology.py",
)


class Results:
    """Trains the runs that the file lacks. A run of other code or other tokens counts as missing.

    Args:
        reuses_older: Whether to take such a run anyway.
        data_options: Those that differ from the usual task's.

    Attributes:
        older_commits: The commits of such runs, by method.
    """

    def __init__(self, text: Path, path: Path, reuses_older: bool = False, **data_options: int) -> None:
        self.task = language_task(text, width=64, **data_options)
        self._text = text.name
        self._reuses_older = reuses_older
        self._store = ResultStore(path, defaults=OF_OLDER_LINES)
        self._inputs = {"code": code_digest(), "tokens": self.task.known_by()}
        self.older_commits: dict[str, set[str]] = {}

    def loss(self, run: RunSettings) -> float:
        """Return the held-out loss of a run. It is infinite if the run has diverged."""
        settings = asdict(run) | {"text": self._text}
        lines = self._store.find(settings | self._inputs)
        if not lines and self._reuses_older and (lines := self._store.find(settings)):
            self.older_commits.setdefault(run.method, set()).add(lines[-1].get("commit") or "unknown")
        if not lines:
            lines = [self._store.append(settings | self._inputs | {"loss": round(train(run, self.task), 4)})]
            say(f"{run}: {lines[-1]['loss']}")
        loss = float(lines[-1]["loss"])
        return math.inf if math.isnan(loss) else loss


def code_digest() -> str:
    """Return a hash of `SOURCES` that ignores comments, docstrings and layout."""
    digest = hashlib.sha256()
    for path in sorted(path for pattern in SOURCES for path in ROOT.glob(pattern)):
        tree = ast.parse(path.read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
                del node.body[0]
        digest.update(ast.unparse(tree).encode())
    return digest.hexdigest()[:12]
