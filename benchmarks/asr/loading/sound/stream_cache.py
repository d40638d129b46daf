"""Keep the streams of long files on disk, so that each is scanned once, however many processes read its parts."""

import json
import logging
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path

import numpy as np

from benchmarks.asr.loading.sound.streams import Stream
from benchmarks.common.cache import cache_folder, fingerprint, key_of, locked
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import atomic_file, write_json

log = logging.getLogger(__name__)

REVISION = 3  # raise it if a scan of the same file gives another result, so that cached ones are not used
STREAMS = "streams.json"
SEEK_TABLES = "seek_tables.npy"
_scanning = threading.Lock()  # the threads of a survey get parts of the same file


def load_or_scan(path: Path, scan: Callable[[], list[Stream]]) -> list[Stream]:
    folder = cache_folder("streams") / key_of((REVISION, fingerprint([path])))
    with _scanning:
        streams = _load(folder)
        if streams is None:
            streams = scan()
            try:
                _save(folder, streams)
            except DataError:
                _warn_of_unwritable(folder.parent)
    return streams


def _load(folder: Path) -> list[Stream] | None:
    try:
        entries = json.loads((folder / STREAMS).read_text())
        tables = np.asarray(np.load(folder / SEEK_TABLES, mmap_mode="r"))
    except OSError, ValueError, EOFError:  # it is made anew
        return None
    streams = []
    for entry in entries:
        rows = entry.pop("seek_table")
        header = bytes.fromhex(entry.pop("header"))
        streams.append(Stream(**entry, header=header, seek_table=tables[:rows]))
        tables = tables[rows:]
    return streams


def _save(folder: Path, streams: list[Stream]) -> None:
    entries = [vars(each) | {"header": each.header.hex(), "seek_table": len(each.seek_table)} for each in streams]
    with locked(folder):
        with atomic_file(folder / SEEK_TABLES) as file:
            np.save(file, np.concatenate([each.seek_table for each in streams]))
        write_json(folder / STREAMS, entries)


@cache
def _warn_of_unwritable(folder: Path) -> None:
    log.warning("cannot write to %s, so long recordings are scanned for each part: set XDG_CACHE_HOME", folder)
