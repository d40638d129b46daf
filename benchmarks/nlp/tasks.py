"""The language tasks, by their names in recipes."""

from benchmarks.nlp.corpora import CORPORA
from benchmarks.nlp.encoder_task import DataOptions
from benchmarks.nlp.labelled_task import LabelledTask
from benchmarks.nlp.language_task import LanguageTask
from benchmarks.nlp.passage_task import PassageTask, holds_passages
from benchmarks.options import parse
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.cli import TaskFactory


def classification(recipe: Recipe, may_fetch: bool = True) -> Task:
    """Return the task that classifies passages of running text or labelled texts, whichever the data are."""
    options = parse(DataOptions, "data_options", recipe.data_options)
    passages = recipe.data_dir and holds_passages(recipe.data_dir, options)
    return (PassageTask if passages else LabelledTask)(recipe, may_fetch)


TASKS: dict[str, TaskFactory] = {**dict.fromkeys(CORPORA, LanguageTask), "passages": classification}
