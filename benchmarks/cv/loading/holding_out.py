"""Split images that have no held-out split, so that copies and groups stay on one side."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

import numpy as np

from benchmarks.common.loading import splits, tables
from benchmarks.common.loading.manifests import Table
from benchmarks.cv.loading.image_files import ImageFiles
from horovod_dpsgd.errors import DataError

INSPECTED_ROWS = 20_000


def split(images: ImageFiles, fraction: float, joins_copies: bool) -> tuple[ImageFiles, ImageFiles]:
    """Return the training part and the held-out part. Raises DataError if no image can be held out."""
    has_groups = len(images.groups) > 0
    keys = [images.groups] * has_groups + [images.digests] * joins_copies
    held = splits.held_out_by_class(images.stems(), images.labels, keys, fraction)
    if not held.any():
        if joins_copies:  # each class repeats a single image, as in a smoke test. The task warns about the copies
            return split(images, fraction, joins_copies=False)
        units = "groups" if has_groups else "images"
        raise DataError(f"{images.source}: no class has two {units}, so none can be held out")
    source = f"{held.mean():.0%} of {images.source}, chosen by class{' and group' if has_groups else ''}"
    return images.select(~held), replace(images.select(held), source=source, remarks=())


def group_advice(table: Table) -> Iterator[str]:
    """Yield a line for each column that seems to name groups of images, such as the patients that they show."""
    header = tables.column_names(table.path, list(table.columns.values()))
    for column in (name for name in splits.likely_groups(header) if name not in table.columns.values()):
        rows = islice(tables.records(table.path, list(table.columns.values())), INSPECTED_ROWS)
        pairs = np.array([(str(row.get(column)), str(row.get(table.columns["label"]))) for row in rows])
        values, classes = (len(np.unique(cells)) for cells in pairs.T)
        if classes < values < len(pairs):  # else it may number the classes, or the images
            yield (
                f"warning: several images in {table.path} have the same {column}, and may be on both sides of the "
                f"split: --set data_options.group_column={column} keeps them together"
            )
