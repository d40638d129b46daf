"""The tasks of all benchmarks, by the name that a recipe has for them."""

from importlib import import_module

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.startup.cli import TaskFactory

BENCHMARKS = ("cv", "asr", "nlp")


def find(name: str) -> TaskFactory:
    """Return a task's factory. Raises RecipeError for an unknown name."""
    return import_module(f"benchmarks.{benchmark_of(name)}.tasks").TASKS[name]


def benchmark_of(name: str) -> str:
    """Return the benchmark of a task. They are imported only until it is found: later ones may lack their dependencies.

    Raises RecipeError for an unknown name.
    """
    known: list[str] = []
    for benchmark in BENCHMARKS:
        tasks = import_module(f"benchmarks.{benchmark}.tasks").TASKS
        if name in tasks:
            return benchmark
        known += tasks
    raise RecipeError(f"unknown task {name!r}; known: {', '.join(known)}")
