"""Tell by which rules an old run has found and split its data, if it has no record that says what came of them.

Each program's `migrate` has these rules, and applies them when the run is opened. A resume records the result before
it stores its recipe in today's format. From then on the record decides, as it does for a new run.
"""

from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.training.config import recipe_yaml
from horovod_dpsgd.training.migrate import recipes
from horovod_dpsgd.training.storage.data_record import DataRecord

BY_TOKENS = 3  # the kind of a record that knows each conversation by its tokens alone


class Layouts(IntEnum):
    """The rules for finding and splitting data, by the last format that had them."""

    FORMAT_10 = 10  # as 12, but tables beside the class folders of images are ignored
    FORMAT_12 = 12  # any folder is a class, any table is data, and copies are not kept on one side of the split
    FORMAT_13 = 13  # as 25, but other folders and tables are taken for results, and splits rank otherwise
    FORMAT_25 = 25  # a column of groups counts only if it is named, and copies of held-out samples are trained on
    TODAY = 26


LAYOUTS_BY_NAME = {
    "class_folders_only": Layouts.FORMAT_10,
    "unrecorded_splits": Layouts.FORMAT_12,
    "format_13_layouts": Layouts.FORMAT_13,
    "leaky_splits": Layouts.FORMAT_25,
}


class Rules(NamedTuple):
    """How a run has read its data.

    Attributes:
        layouts: How it has found and split them.
        chats: By what its split and its record know a conversation. 1: by its tokens and its mask, without
            `whole_answers`. 2: the same, with that option. Or else `BY_TOKENS`.
    """

    layouts: Layouts = Layouts.TODAY
    chats: int = BY_TOKENS


def rules_of(run: Path | None, record: DataRecord | None) -> Rules:
    """Return the rules of a stored run, which has this record. Without a run, they are today's."""
    if run is None or (record and record.format >= 27):
        return Rules()
    path = run / "config.yaml"
    if not path.exists():
        return Rules()
    stored, _ = recipe_yaml.parse(recipe_yaml.read(path), str(path))
    keys = recipes.from_file(stored, path)
    layouts = [LAYOUTS_BY_NAME[name] for name in keys.get("legacy", []) if name in LAYOUTS_BY_NAME]
    return Rules(min(layouts, default=Layouts.TODAY), keys.get("chat_version", BY_TOKENS))


def unrecorded_layouts(run: Path | None) -> Layouts:
    """Return the rules by which the data of a stored run must be searched for. With a record, they are today's."""
    if run is None or DataRecord.path_in(run).exists():
        return Layouts.TODAY
    return rules_of(run, None).layouts
