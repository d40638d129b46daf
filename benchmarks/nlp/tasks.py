"""The language tasks, by their names in recipes."""

from benchmarks.nlp.corpora import CORPORA
from benchmarks.nlp.language_task import LanguageTask
from benchmarks.nlp.passage_task import PassageTask
from horovod_dpsgd.training.cli import TaskFactory

TASKS: dict[str, TaskFactory] = {**dict.fromkeys(CORPORA, LanguageTask), "passages": PassageTask}
