"""How earlier releases have split a corpus of speech. See `horovod_dpsgd.training.migrate.data`."""

import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from benchmarks.asr.loading import corpora
from benchmarks.asr.loading.layouts import RecordedUtterance
from benchmarks.asr.loading.prepared import PARTS
from benchmarks.common.loading.manifests import Manifests
from benchmarks.common.migrate import ManifestsOf12, ManifestsOf13
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training.migrate.data import Layouts, unrecorded_layouts

Parts = dict[str, list[RecordedUtterance]]


def finds_speakers(run: Path | None) -> bool:
    """Return whether a column such as patient_id stands for the speakers in a run, which may be a stored one."""
    return unrecorded_layouts(run) is Layouts.TODAY


def earlier_splits(
    train: Path, heldout: Path | None, fraction: float | None, columns: corpora.Chosen, parts: Parts
) -> Iterator[Parts]:
    """Yield the parts with which an earlier release may have begun to prepare a corpus that has these `parts` today."""
    yield _without_test(parts)
    if fraction:
        yield _by_threshold(train, fraction)
    for manifests_class in (Manifests, ManifestsOf13, ManifestsOf12):
        with suppress(DataError):  # what a release refused, it has not begun
            found = corpora.find(
                train, heldout, fraction, columns, finds_speakers=False, manifests_class=manifests_class
            )
            yield found
            yield _without_test(found)


def _without_test(parts: Parts) -> Parts:
    return {name: parts[name] for name in PARTS}


def _by_threshold(folder: Path, fraction: float) -> Parts:
    """Return the parts by a threshold on the speakers' checksums."""
    parts: Parts = {"train": [], "heldout": []}
    for spoken in corpora.without_manifest(folder, corpora.PREPARE):
        parts["heldout" if zlib.crc32(spoken.speaker.encode()) < fraction * 2**32 else "train"].append(spoken)
    return parts
