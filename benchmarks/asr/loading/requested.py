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
from benchmarks.common.loading.listing import walk
from benchmarks.common.loading.tables import as_text
from benchmarks.common.trained_model import Request
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say

SUFFIXES = (*AUDIO, *OTHER_AUDIO)
KALDI_LISTS = ("wav.scp", "segments")  # a folder with one of these says by itself what its utterances are
KALDI_FILE = re.compile(r"text|segments|stm|glm|frame_shift|(utt|spk|reco)2\w+|.*\.(scp|ark|conf)")
Requested = tuple[inputs.Sample, Excerpt]


def recordings(request: Request) -> Iterator[Requested]:
    """Yield each input, with the part of its file that its table selects. Kaldi's utterances come first."""
    folders = {folder.resolve(): folder for path in request.paths for folder in _kaldi_folders(path)}
    listed = set()
    for folder in folders.values():
        for sample, excerpt in _utterances(folder, request):
            listed.add(sample.path.resolve())
            yield sample, excerpt

    def is_known(path: Path) -> bool:
        is_of_kaldi = bool(KALDI_FILE.fullmatch(path.name)) and any(map(_has_list, path.parents))
        return is_of_kaldi or (bool(listed) and path.resolve() in listed)

    others = [path for path in request.paths if path.is_dir() or not _kaldi_folders(path)]
    yield from _with_excerpts(replace(request, paths=others), is_known)


def _kaldi_folders(path: Path) -> list[Path]:
    """Return the data folder that a file is a table of, or those in and below a folder that has no recordings."""
    if not path.is_dir():
        return [path.parent] if _has_list(path.parent) and KALDI_FILE.fullmatch(path.name) else []
    found = set()
    has_recordings = False
    for folder, name in walk(path, lambda _error: None):  # `inputs` reports what cannot be read
        if name in KALDI_LISTS:
            found.add(path / folder)
        elif name.lower().endswith(SUFFIXES) and not is_ignored(name):
            has_recordings = True
    # A folder such as split4/1 repeats a part of the one that it is in
    outermost = sorted(folder for folder in found if found.isdisjoint(folder.parents))
    if outermost and has_recordings:
        table = next(filter(os.path.lexists, (outermost[0] / name for name in KALDI_LISTS)))
        say(f"{path}: each recording is one input. For Kaldi's utterances, name {table}")
        return []
    return outermost


def _has_list(folder: Path) -> bool:
    return any(os.path.isfile(folder / name) for name in KALDI_LISTS)


def _utterances(folder: Path, request: Request) -> Iterator[Requested]:
    try:
        sounds = kaldi_sounds(folder)
    except DataError as problem:
        request.skip(str(problem))
        return
    searched = [path.resolve() for path in request.paths if path.is_dir()]
    for name, (file, excerpt) in sounds.items():
        if file is None:
            request.skip(f"{folder}: {name} has no recording")
            continue
        # A whole file in a folder of inputs has the same name with and without the table
        is_in_folder = excerpt == WHOLE and any(map(file.resolve().is_relative_to, searched))
        yield inputs.Sample(file, str(file) if is_in_folder else name, {"utterance": name}), excerpt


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
