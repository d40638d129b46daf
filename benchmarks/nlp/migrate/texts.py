"""Find the files and the split of an old run that has no record of them, and recognize what it was trained on."""

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from benchmarks.common.loading import splits, tables
from benchmarks.common.loading.columns import holds_predictions, resemble_predictions
from benchmarks.common.wording import abridged
from benchmarks.nlp.loading import corpora, labelled, layouts
from benchmarks.nlp.loading.dialogues import Dialogues
from benchmarks.nlp.loading.layouts import Unwanted
from benchmarks.nlp.loading.split_files import SplitFiles
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training.migrate.data import Layouts

MISREAD = re.compile(r"""["'](history|context|tools|tool_calls|function\w*|\w+_kwargs)["']:|'prompt': .[<\[]""")

FindTrain = Callable[[Unwanted], tuple[Path, Text]]


def corpus_files(rules: Layouts, task: str, data: Path | None, split: str) -> SplitFiles | None:
    """Return the files that these rules find for a language model, or None if they are those of today's."""
    if rules > Layouts.FORMAT_13 or data is None:
        return None
    corpus = corpora.CORPORA[task]

    def find_train(unwanted: Unwanted) -> tuple[Path, Text]:
        return layouts.training_part(data, corpus.folders, corpus.help, unwanted)

    return _files(rules, data, split, find_train, layouts.USUALLY_UNWANTED)


def labelled_parts(
    rules: Layouts, data: Path, split: str, reader: labelled.Reader, group_column: str | None
) -> tuple[SplitFiles, labelled.Parts]:
    """Return the files of labelled texts, and their samples. Copies stay, and only a named column has groups."""
    if rules <= Layouts.FORMAT_12:
        reader = reader._replace(uses_schemas=False)
    files = labelled.find(data, split, reader) if rules > Layouts.FORMAT_13 else _tables(rules, data, split, reader)
    return files, labelled.load(files, reader, group_column)


def _tables(rules: Layouts, data: Path, split: str, reader: labelled.Reader) -> SplitFiles:
    def find_train(unwanted: Unwanted) -> tuple[Path, Text]:
        return layouts.training_part(data, ["passages"], labelled.EXPECTED, unwanted, layouts.TABLES)

    files = _files(rules, data, split, find_train, labelled.NOT_A_CLASS)
    return labelled.without_scores(files, reader.columns)


def _files(rules: Layouts, data: Path, split: str, find_train: FindTrain, unwanted: Unwanted) -> SplitFiles:
    if rules is Layouts.FORMAT_13:
        return _files_of_13(data, split, find_train, unwanted)
    return _files_of_12(data, split, find_train, unwanted)


def _files_of_13(data: Path, split: str, find_train: FindTrain, unwanted: Unwanted) -> SplitFiles:
    """A table with the columns of `predict` in any order is left out, and a holdout comes before a test split."""
    unwanted = unwanted._replace(are_results=resemble_predictions)
    folder, train = find_train(unwanted)
    heldout = layouts.find(folder, split, unwanted) or layouts.named(folder, splits.SPELLINGS[split], unwanted, train)
    return SplitFiles(data, folder, train, heldout, split)


def _files_of_12(data: Path, split: str, find_train: FindTrain, unwanted: Unwanted) -> SplitFiles:
    """What `predict` wrote is read too, and the held-out split must have a usual name."""
    with_results = unwanted._replace(are_results=lambda _header: False)
    try:
        folder, train = find_train(with_results)
    except DataError:  # the release has refused such a folder, so `predict` has written to it since
        folder, train = find_train(unwanted)
    heldout = layouts.find(folder, split, with_results)
    return SplitFiles(data, folder, _warning_of_results(train), heldout and _warning_of_results(heldout), split)


def _warning_of_results(text: Text) -> Text:
    results = [path for path in text.paths if holds_predictions(path)]
    if not results:
        return text
    advice = "if the run did not begin with them, move them away"
    warning = f"warning: the run's release also reads what predict wrote ({abridged(results)}): {advice}"
    return replace(text, remarks=(*text.remarks, warning))


def continues_records(
    stored: dict[str, float], present: dict[str, float], records: Dialogues, say: Callable[[str], None]
) -> bool:
    """Return whether a run that has rendered conversations by their first format may resume on these.

    Args:
        stored: The run's `Task.known_by`, which names no format if it was the first.
        present: That of the task.
    """
    if "format" in stored:
        return False
    if stored | {"format": present["format"]} == present:
        return True
    if not _was_misread(records):
        return False
    say(
        "warning: the run continues on other tokens than it began with, because its version of horovod_dpsgd "
        "misread tools, history, context and dates. Make sure that the data files are the same"
    )
    return True


def _was_misread(records: Dialogues) -> bool:
    rows = (repr(values[-1]).lower() for *_, values in records.rows((*records.columns, tables.RECORD)))
    return "strftime_now" in str(records.template) or any(map(MISREAD.search, rows))
