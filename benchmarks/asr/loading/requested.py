"""Find the recordings that `predict` was given, in files, folders, tables and Kaldi's data folders."""

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks.asr.loading.commands import WHOLE, Excerpt
from benchmarks.asr.loading.corpora import COLUMNS
from benchmarks.asr.loading.layouts import AUDIO, OTHER_AUDIO, TIMES, excerpt_of, kaldi_sounds
from benchmarks.common import inputs
from benchmarks.common.loading.ignored_files import is_ignored
from benchmarks.common.loading.listing import TABLES, walk
from benchmarks.common.loading.tables import as_text
from benchmarks.common.trained_model import Request
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say

SUFFIXES = (*AUDIO, *OTHER_AUDIO)
KALDI_LISTS = ("wav.scp", "segments")  # a folder with one of these says by itself what its utterances are
KALDI_FILE = re.compile(r"text|segments|stm|glm|frame_shift|(utt|spk|reco)2\w+|.*\.(scp|ark|conf)")
Requested = tuple[inputs.Sample, Excerpt]


def recordings(request: Request) -> Iterator[Requested]:
    """Yield each input, with the part of its file that its table selects. Kaldi's utterances come first.

    Kaldi's tables count only if the request lacks their recordings, since `predict RUN folder/*` names both.
    """
    folders = {folder.resolve(): folder for path in request.paths for folder in _kaldi_folders(path)}
    others = [path for path in request.paths if path.is_dir() or not _kaldi_folders(path)]
    given = {path.resolve() for path in others}
    for folder in folders.values():
        yield from _utterances(folder, given, request)
    yield from _with_excerpts(replace(request, paths=others), _is_of_kaldi)


def _is_of_kaldi(path: Path) -> bool:
    return bool(KALDI_FILE.fullmatch(path.name)) and any(map(_has_list, path.parents))


def _kaldi_folders(path: Path) -> list[Path]:
    """Return the data folder that a file is a table of, or those in and below a folder that has no recordings."""
    if not path.is_dir():
        return [path.parent] if _has_list(path.parent) and KALDI_FILE.fullmatch(path.name) else []
    found = set()
    has_recordings = False
    for folder, name in walk(path, lambda _error: None):  # `inputs` reports what cannot be read
        if name in KALDI_LISTS:
            found.add(path / folder)
        elif _is_recording(name):
            has_recordings = True
    # A folder such as split4/1 repeats a part of the one that it is in
    outermost = sorted(folder for folder in found if found.isdisjoint(folder.parents))
    if outermost and has_recordings:
        _say_how_to_use(outermost[0])
        return []
    return outermost


def _is_recording(name: str) -> bool:
    return name.lower().endswith(SUFFIXES) and not is_ignored(name)


def _has_list(folder: Path) -> bool:
    return any(os.path.isfile(folder / name) for name in KALDI_LISTS)


def _say_how_to_use(folder: Path) -> None:
    table = next(filter(os.path.lexists, (folder / name for name in KALDI_LISTS)))
    say(f"each recording is one input. For Kaldi's utterances, name {table} alone")


def _utterances(folder: Path, given: set[Path], request: Request) -> Iterator[Requested]:
    """Yield the utterances of a data folder, unless the `given` paths lead to its recordings, or to others in it."""
    try:
        sounds = kaldi_sounds(folder)
    except DataError as problem:
        request.skip(str(problem))
        return
    files = {file.resolve() for file, _ in sounds.values() if file and os.path.isfile(file)}
    is_listed = any(not given.isdisjoint((file, *file.parents)) for file in files)
    beside = [path.name for path in given if path.parent == folder.resolve()]
    is_beside = any(_is_recording(name) or name.lower().endswith(TABLES) for name in beside)
    if is_listed or is_beside:
        _say_how_to_use(folder)
        return
    for name, (file, excerpt) in sounds.items():
        if file is None:
            request.skip(f"{folder}: {name} has no recording")
        else:
            yield inputs.Sample(file, name, {"utterance": name}), excerpt


def _with_excerpts(request: Request, is_known: Callable[[Path], bool]) -> Iterator[Requested]:
    usual = {role: COLUMNS[role] for role in ("file", *TIMES)}
    has_warned = False
    for sample in inputs.samples(request, SUFFIXES, usual, is_known):
        times = {role: as_text(sample.cells.get(sample.columns.get(role, role))) for role in TIMES}
        has_offset = times["offset"] or "offset" in sample.columns
        has_end = any(times[role] or role in sample.columns for role in ("duration", "end"))
        if times["offset"] and not has_end and not has_warned:
            has_warned = True
            say(
                f"warning: the row of {sample.name} has a start time but no end, so such parts run to the end of their "
                "files: call the column end or duration"
            )
        try:
            excerpt = excerpt_of(times, sample.name) if has_offset else WHOLE
        except DataError as problem:
            request.skip(str(problem))
        else:
            yield sample, excerpt
