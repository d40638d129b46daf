"""Check a task for mistakes that would otherwise end in a traceback, or in a wrong model."""

from collections.abc import Sequence
from itertools import zip_longest

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.task import Task

MAX_LISTED = 3  # classes in a message
# Users add their own tasks to these packages too
BUILT_IN_MODULES = {
    "benchmarks.asr.speech_task",
    "benchmarks.asr.whisper_task",
    "benchmarks.cv.image_task",
    "benchmarks.cv.mnist_task",
    "benchmarks.nlp.chat_task",
    "benchmarks.nlp.labelled_task",
    "benchmarks.nlp.language_task",
    "benchmarks.nlp.migrate.chats",
    "benchmarks.nlp.passage_task",
}


def is_built_in(task: Task) -> bool:
    return type(task).__module__ in BUILT_IN_MODULES


def check_classes(trained: Sequence[str], task: Task) -> None:
    """Raise DataError if outputs that were trained for these classes would now stand for others.

    If no name has moved to another output, classes are taken to be renamed in place, with a warning.
    """
    if not (trained and task.class_names):
        return
    pairs = enumerate(zip_longest(trained, task.class_names))
    changed = {index: (old, new) for index, (old, new) in pairs if old != new}
    changes = [f"output {index} was {old!r} and is now {new!r}" for index, (old, new) in changed.items()]
    listed = ", ".join(changes[:MAX_LISTED])
    if len(changes) > MAX_LISTED:
        listed += ", ..."
    if len(trained) != len(task.class_names) or any(old in task.class_names for old, _ in changed.values()):
        raise DataError(f"the run was trained on other classes ({listed}): restore their names, or start a new run")
    if changes:
        warn_once(f"classes were renamed ({listed}): make sure that each has kept its place in their order")


@Once
def warn_once(line: str) -> None:
    """Print a warning once on each host."""
    if environment_local_rank() == 0:
        say(f"warning: {line}")


@Once
def say_once(line: str) -> None:
    """Print a remark once on each host."""
    if environment_local_rank() == 0:
        say(line)
