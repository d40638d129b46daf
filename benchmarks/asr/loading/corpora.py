"""Find the splits of a speech corpus in any of the `layouts`, and choose the held-out part.

A transcribed test split beside the held-out one is prepared too, and has no effect on training. `--heldout` counts as
the test split if its name says so, and otherwise as the validation split. If speakers of the training split are held
out instead, copies of their recordings are left out of training.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

from benchmarks.asr.loading import corpus_checks
from benchmarks.asr.loading.layouts import (
    AUDIO,
    OTHER_AUDIO,
    RecordedUtterance,
    below,
    from_rows,
    kaldi_style,
    librispeech,
    speech_commands,
    with_transcripts,
)
from benchmarks.common.loading import groups, splits
from benchmarks.common.loading.columns import FILE_NAMES, SPLIT_NAMES, Columns
from benchmarks.common.loading.listing import Listing, subfolders
from benchmarks.common.loading.manifests import MAYBE_GROUP, Manifests, Rows, likely_groups
from benchmarks.common.wording import abridged, not_read
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say

LAYOUTS = (
    "a table of files and transcripts, NAME.txt beside each recording, a file text (Kaldi style), *.trans.txt "
    "(LibriSpeech), or validation_list.txt (Speech Commands). Unpack archives and WebDataset shards first"
)
COLUMNS = {
    "file": ("audio", f"{FILE_NAMES} audio_file_path audio_path audio_file wav wav_path wav_file_name", "id audio_id"),
    "text": ("text sentence transcript transcription", "normalized_text words wrd"),
    "speaker": ("speaker_id client_id spk_id", "speaker spk speaker_name"),
    "split": SPLIT_NAMES,
    "offset": ("offset", "start start_time"),
    "duration": ("duration",),
    "end": ("end end_time",),
}
Chosen = Mapping[str, str | None]


class Command(NamedTuple):
    """How the command that reads a corpus speaks to its user.

    Attributes:
        say: Prints a remark.
        choice: How to select a table or a folder.
        column_option: How to name a column, with {} for its role.
        one_language: What happens to a table of several languages.
    """

    say: Callable[[str], None]
    choice: str
    column_option: str
    one_language: str = "all rows are aligned as English, with the further words of --lexicon"


PREPARE = Command(say, "to use a table or a folder, pass it as --train or --heldout", "--{}-column NAME")


def find(
    train: Path,
    heldout: Path | None,
    fraction: float | None,
    columns: Chosen | None = None,
    command: Command = PREPARE,
    finds_speakers: bool = True,
    manifests_class: type[Manifests] = Manifests,
) -> dict[str, list[RecordedUtterance]]:
    """Return the utterances of the parts "train", "heldout" and maybe "test". Raises DataError for unusable data.

    Held out is the corpus `heldout`, or a `fraction` of the speakers. Without either, it is the validation or test
    split of `train`, or else a tenth of the speakers.

    Args:
        columns: The columns of manifests, by their roles in `COLUMNS`.
        finds_speakers: Whether a column such as patient_id stands for the speakers, if the tables name none.
        manifests_class: That which chooses among the tables.
    """
    if heldout and fraction:
        raise DataError("--heldout and --heldout-fraction exclude each other")
    corpus = _Corpus(train, columns, manifests_class, command, whole=bool(heldout or fraction))
    training = corpus.first_of(["train"])
    if heldout:
        held = _Corpus(heldout, columns, manifests_class, command, whole=True).first_of(splits.HELD_OUT)
        if held[0].split not in splits.HELD_OUT:
            held = [replace(spoken, split=split_of_heldout(heldout)) for spoken in held]
    else:
        held = [] if fraction else corpus.first_split(splits.HELD_OUT)
    if not held:
        if finds_speakers:
            training = corpus.with_speakers(training)
        training, held = _hold_out(training, fraction or splits.FRACTION, train, command)
    parts = {"train": training, "heldout": held}
    try:
        test = [] if held[0].split == "test" else corpus.split("test")
        if test and test != training:
            check_audio({"test": test})
            parts["test"] = test
    except DataError as problem:  # training does not need it
        command.say(f"warning: the test split is not prepared: {problem}")
    return parts


def read_split(data: Path, split: str | None, columns: Chosen, command: Command) -> list[RecordedUtterance]:
    """Return a split of a corpus. Raises DataError if it has no such split.

    Args:
        split: None for the validation split, else the test split, else all of a corpus without splits.
    """
    corpus = _Corpus(data, columns, Manifests, command, whole=False)
    if split is None:
        return corpus.first_of(splits.HELD_OUT)
    utterances = corpus.first_of([split]) if split == "train" else corpus.split(split)
    if not utterances:
        raise DataError(f"{data} has no {split} split with transcripts")
    return utterances


def split_of_heldout(heldout: Path) -> str:
    """Return the split that --heldout stands for, by its name."""
    return "test" if splits.named_in(heldout.absolute().name) == "test" else "valid"


def read(folder: Path, command: Command = PREPARE) -> list[RecordedUtterance]:
    """Return the utterances of a folder that has no manifest. Raises DataError for an unknown layout."""
    utterances = without_manifest(folder, command)
    if not utterances:
        raise DataError(f"{folder} has an unknown layout, or no utterances: it should hold {LAYOUTS}")
    return utterances


class _Corpus:
    """The splits of a folder or manifest.

    Args:
        whole: Read all of LibriSpeech or Speech Commands, as if it had no splits.
    """

    def __init__(
        self, data: Path, columns: Chosen | None, manifests_class: type[Manifests], command: Command, whole: bool
    ) -> None:
        if not data.exists():
            raise DataError(f"{data} is not a folder or a manifest")
        self.data = data
        self.command = command
        self.root = data.parent if data.is_file() else data
        self.has_lists = not whole and (data / "validation_list.txt").is_file()
        self.folders: list[Path] = []
        self.manifests: Manifests | None = None
        self._tables_of: dict[str, list[Rows]] = {}  # the rows that were read for each split
        self._languages: set[str] = set()  # of the tables that were read
        if (data / "text").is_file() or (data / "validation_list.txt").is_file():
            return
        is_librispeech = any(below(data, "**/*.trans.txt"))
        if data.is_dir() and not (whole and is_librispeech):
            self.folders = [path for path in subfolders(data) if splits.named_in(path.name)]
        if not is_librispeech:
            listing = Listing(self.root, (*AUDIO, *OTHER_AUDIO))
            given = [data] if data.is_file() else None
            named = Columns(COLUMNS, "text", command.column_option, columns or {})
            self.manifests = manifests_class(listing, named, given, command.choice)
            for line in self.manifests.remarks:
                command.say(line)

    def split(self, name: str) -> list[RecordedUtterance]:
        """Return the utterances of a split, or none if it is missing or has no transcripts."""
        return [spoken if spoken.split == name else replace(spoken, split=name) for spoken in self._read(name)]

    def _read(self, name: str) -> list[RecordedUtterance]:
        if self.has_lists:
            return _reported(
                speech_commands(self.data).get(name, []), f"{self.data} (Speech Commands, {name})", self.command
            )
        found = self._from_tables([name, ""] if name == "train" else [name])
        if found:
            return found
        folder = splits.folder_of(name, self.folders)
        found = without_manifest(folder, self.command) if folder else []
        if folder and not found and name != "train":
            self._warn_of_unread(f"{folder}, which has no transcripts and is left for prediction")
        others = [path for path in self.folders if splits.named_in(path.name) == name and path != folder]
        if others:
            self._warn_of_unread(abridged(others))
        return found

    def _warn_of_unread(self, what: str) -> None:
        self.command.say(not_read(what, self.command.choice))

    def first_split(self, names: Sequence[str]) -> list[RecordedUtterance]:
        """Return the first of these splits that exists, or no utterances."""
        for name in names:
            utterances = self.split(name)
            if utterances:
                return utterances
        return []

    def first_of(self, names: Sequence[str]) -> list[RecordedUtterance]:
        """Return the first of these splits that exists, or all utterances if there are no splits."""
        utterances = self.first_split(names)
        # A column may name splits too, so they are only known now that the tables have been read
        table_splits = self.manifests.split_names() if self.manifests else set()
        all_splits = sorted(table_splits | {path.name for path in self.folders})
        has_splits = bool(all_splits) or self.has_lists

        # A table that the user has passed is read whatever split its name suggests
        is_single_table = self.data.is_file() and len(table_splits) == 1
        if not utterances and (is_single_table or not table_splits):
            utterances = self._from_tables(["", *table_splits])
        if not utterances and not has_splits:
            utterances = without_manifest(self.data, self.command)

        table_problems = self.manifests.problems if self.manifests else []
        if utterances:
            for problem in table_problems[:3]:
                self._warn_of_unread(problem)
            self._warn_of_unknown_splits(table_splits)
            return utterances
        if table_problems:
            raise DataError(table_problems[0])
        if has_splits:
            problem = f"{self.data} has no {names[0]} split with transcripts"
            raise DataError(f"{problem}: pass the folder or manifest of another ({abridged(all_splits)})")
        return read(self.data, self.command)  # its error lists the layouts

    def _warn_of_unknown_splits(self, table_splits: set[str]) -> None:
        unknown = sorted(table_splits.difference(splits.SPELLINGS))
        if unknown and len(table_splits) > 1:
            option = self.command.column_option.format("split").replace("NAME", "''")
            self.command.say(not_read(f"the splits {abridged(unknown)}", f"{option} reads all rows"))

    def _from_tables(self, names: Sequence[str]) -> list[RecordedUtterance]:
        """Return the utterances of these splits in the manifests. "" stands for the rows of no split."""
        if not self.manifests:
            return []
        parts: list[Rows] = []
        for name in names:
            parts += self.manifests.rows(name)
        self._tables_of[names[0] or "train"] = [rows for rows in parts if any(rows.cells["text"])]
        utterances = self._from_rows(parts)

        tables = abridged([rows.table.path for rows in parts], 2)
        if parts and not utterances and names[0] != "test":  # a test split may be meant for prediction
            raise DataError(f"{tables}: the column {parts[0].table.columns['text']} has no transcripts")
        for warning in corpus_checks.missing_ends(parts, self.command.column_option):
            self.command.say(warning)
        self._warn_of_languages(parts, self.manifests.columns)
        return _reported(utterances, f"{tables} (manifest)", self.command)

    def _from_rows(self, parts: Sequence[Rows]) -> list[RecordedUtterance]:
        utterances: list[RecordedUtterance] = []
        for rows in parts:
            if any(rows.cells["text"]):
                utterances += from_rows(self.root, rows)
        return sorted(utterances, key=lambda spoken: spoken.name)

    def with_speakers(self, training: list[RecordedUtterance]) -> list[RecordedUtterance]:
        """Return the training split. If its tables name no speakers, a column such as patient_id stands for them."""
        parts = self._tables_of.get("train", [])
        has_speakers = any(any(rows.cells.get("speaker", ())) for rows in parts)
        if not self.manifests or has_speakers or self.manifests.columns.chosen.get("speaker") is not None:
            return training
        columns = {name: groups.numbers(cells) for name, cells in likely_groups(parts).items()}
        one_class = [0] * sum(len(rows.files) for rows in parts)
        option = self.command.column_option.format("speaker")
        column = groups.choose(columns, one_class, self.data, option)
        if not column:
            return training
        self.command.say(groups.remark(column, option))
        named = []
        for rows in parts:
            speakers = rows.cells.get(MAYBE_GROUP + column) or [""] * len(rows.files)
            named.append(rows._replace(cells=rows.cells | {"speaker": speakers}))
        return self._from_rows(named)

    def _warn_of_languages(self, parts: Sequence[Rows], columns: Columns) -> None:
        if len(self._languages) > 1:  # the warning was given for another split
            return
        for rows in parts:
            self._languages |= corpus_checks.languages(rows.table, columns)
        if len(self._languages) > 1:
            listed = abridged(sorted(self._languages))
            self.command.say(f"warning: {self.data} has several languages ({listed}), but {self.command.one_language}")


def without_manifest(folder: Path, command: Command) -> list[RecordedUtterance]:
    if (folder / "text").is_file():
        return _reported(kaldi_style(folder), f"{folder} (Kaldi style)", command)
    if any(below(folder, "**/*.trans.txt")):
        return _reported(librispeech(folder), f"{folder} (LibriSpeech)", command)
    if (folder / "validation_list.txt").is_file():
        parts = speech_commands(folder)
        return _reported(parts["train"] + parts["valid"], f"{folder} (Speech Commands)", command)
    return _reported(with_transcripts(folder), f"{folder} (a transcript beside each recording)", command)


def _reported(utterances: list[RecordedUtterance], source: str, command: Command) -> list[RecordedUtterance]:
    if utterances:
        speakers = {spoken.speaker for spoken in utterances}
        command.say(f"found {len(utterances):,} utterances of {len(speakers):,} speakers in {source}")
        for warning in corpus_checks.times_in_transcripts(utterances, command.column_option):
            command.say(warning)
    return utterances


def _hold_out(
    utterances: list[RecordedUtterance], fraction: float, data: Path, command: Command
) -> tuple[list[RecordedUtterance], list[RecordedUtterance]]:
    """Split by speaker, or by utterance if there is only one speaker."""
    names = [spoken.speaker.encode() for spoken in utterances]
    kind = "speakers"
    if len({spoken.speaker for spoken in utterances if spoken.words}) == 1:
        names = [spoken.name.encode() for spoken in utterances]
        kind = "utterances of the only speaker"
    sizes = Counter(group for group, spoken in zip(names, utterances, strict=True) if spoken.words)
    if len(sizes) < 2:
        raise DataError(f"{data} has fewer than two transcripts, so none can be held out")
    # In a corpus of volunteers, one of them may have spoken far more than the whole fraction
    limit = max(fraction * len(names), 2 * median_low(sizes.values()))
    eligible = [name for name, size in sizes.items() if size <= limit]
    held = {eligible[index] for index in splits.held_out(eligible, fraction * len(sizes) / len(eligible)) or [0]}
    parts: tuple[list[RecordedUtterance], list[RecordedUtterance]] = [], []
    for spoken, group in zip(utterances, names, strict=True):
        parts[group in held].append(spoken)
    share = len(parts[1]) / len(names)
    command.say(f"holding out {len(held):,} of {len(sizes):,} {kind}: {share:.0%} of the utterances")
    return parts


def check_audio(parts: dict[str, list[RecordedUtterance]]) -> None:
    """Raise DataError if no utterance of a part has its audio file, before any work is done."""
    for name, part in parts.items():
        if not any(spoken.audio and spoken.audio.exists() for spoken in part):
            first = part[0]
            where = f"no audio for {first.name}: {first.name}.*, audio/{first.name}.* or a line in wav.scp is expected"
            where += ", and one in segments if there is such a file"
            if first.audio:
                where = f"{first.audio} does not exist, nor is it in a folder above or in {Path.cwd()}"
            raise DataError(f"none of the {len(part):,} utterances of the {name} part has its file: {where}")
