"""Map the `task` of a recipe to the class that supplies its text, model and loss."""

from benchmarks.common.options import parse
from benchmarks.nlp.encoder_task import DataOptions
from benchmarks.nlp.labelled_task import LabelledTask
from benchmarks.nlp.language_task import LanguageTask
from benchmarks.nlp.loading.corpora import CORPORA
from benchmarks.nlp.migrate import chats
from benchmarks.nlp.passage_task import PassageTask, class_files
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.startup.cli import TaskFactory


def classification(recipe: Recipe, may_fetch: bool = True) -> Task:
    """Return the task that classifies passages of running text or labelled texts, by `DataOptions.class_files`."""
    kind = parse(DataOptions, "data_options", recipe.data_options).class_files
    if recipe.data_dir:
        folder, train_files, _ = class_files(recipe.data_dir)
        if kind == "auto" and "passages" in (folder.name, folder.resolve().name):
            kind = "passages"
        if train_files and kind == "passages":
            return PassageTask(recipe, may_fetch)
    return LabelledTask(recipe, may_fetch)


TASKS: dict[str, TaskFactory] = {
    **dict.fromkeys(CORPORA, LanguageTask),
    "chat": chats.open_task,
    "passages": classification,
}
