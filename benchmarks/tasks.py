"""The tasks of all benchmarks, by the name that a recipe has for them."""

from importlib import import_module

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.cli import TaskFactory

BENCHMARKS = ("cv", "asr", "nlp")


def find(name: str) -> TaskFactory:
    """Return a task's factory. Benchmarks are imported only until it is found: later ones may lack their dependencies.

    Raises RecipeError for an unknown name.
    """
    known: list[str] = []
    for benchmark in BENCHMARKS:
        tasks = import_module(f"benchmarks.{benchmark}.tasks").TASKS
        if name in tasks:
            return tasks[name]
        known += tasks
    raise RecipeError(f"unknown task {name!r}; known: {', '.join(known)}")
