"""Choose the recordings that Whisper trains on and is scored on, record them, and find exactly those again.

If a run began without PyAV, the recordings that need it stay unread, so that its scores remain comparable. Other
held-out recordings that have become readable are scored, with a warning.

Training takes recordings of up to 30 seconds with up to 443 tokens. One without a transcript, or with more than
1,000,000 characters, is not scored either. If only a file's header is intact, the warning comes when it is decoded. A
rank holds only the names and transcripts, about 1.5 KB per recording.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from pydantic import Field

from benchmarks.asr.loading import corpora, features, survey
from benchmarks.asr.loading.layouts import OVERSIZED, RecordedUtterance
from benchmarks.asr.loading.sound import files
from benchmarks.asr.loading.survey import Recording
from benchmarks.asr.whisper_model import Whisper
from benchmarks.common.loading import splits, untrained
from benchmarks.common.options import Column, Options
from benchmarks.common.wording import abridged, say_nothing
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.text_files import spreadsheet_text
from horovod_dpsgd.training.storage.data_changes import Changes, Samples, are_many
from horovod_dpsgd.training.storage.data_record import DataRecord, Part, TrainedSamples, digest

CLASSES = ("speech",)  # a record needs labels. A transcript is part of the digest instead
TOKENIZED_AT_ONCE = 100
LONGEST_TOKEN = 64  # characters, with a wide margin
ONE_LANGUAGE = "all rows are taken for the one of data_options.language. Use a table and a run for each language"
CHOICE = "to use a table or a folder, pass it as --data-dir, or as data_options.heldout"


class DataOptions(Options):
    """The `data_options` of a recipe that fine-tunes Whisper.

    Attributes:
        language: Its code or English name. The default is the model's own, or else English.
        lower_case: Train on the transcripts in lower case.
        pack: Join a rank's short recordings into windows of 30 seconds, instead of padding each to that length.
        heldout: A table or folder to hold out, relative to the data folder.
        heldout_fraction: Hold out this share of the training speakers, even if the data have a split for that.
        interim_samples: The held-out recordings in an evaluation before the final one. None means all.
        workers: Processes that decode audio ahead of time. The default depends on the cores and the memory.
    """

    language: str | None = None
    lower_case: bool = False
    pack: bool = True
    heldout: str | None = None
    heldout_fraction: float | None = Field(None, gt=0, lt=1)
    interim_samples: int | None = Field(200, gt=0)
    workers: int | None = Field(None, ge=0)
    file_column: Column | None = None
    text_column: Column | None = None
    speaker_column: Column | None = None
    split_column: Column | None = None
    offset_column: Column | None = None
    duration_column: Column | None = None
    end_column: Column | None = None


class Parts(NamedTuple):
    """The recordings of a run.

    Attributes:
        train: Those that Whisper can learn from.
        heldout: All that have a transcript, even if they are too long or damaged.
        resume_problem: As in `RecordedTask`.
    """

    train: list[Recording]
    heldout: list[Recording]
    resume_problem: str = ""

    def record(self) -> DataRecord:
        return DataRecord(CLASSES, _recorded(self.train), _recorded(self.heldout))


class Reader:
    """Reads a corpus in any of the `layouts`, and names what it leaves out. Its methods raise DataError.

    Args:
        say: Prints a remark.

    Attributes:
        unusable: The name, the part and the flaw of each recording that a warning has counted, as cells of a TSV file.
    """

    def __init__(self, options: DataOptions, whisper: Whisper, say: Callable[[str], None]) -> None:
        self.options = options
        self.whisper = whisper
        self.say = say
        self.unusable: list[tuple[str, str, str]] = []
        self._command = corpora.Command(say, CHOICE, "--set data_options.{}_column=NAME", ONE_LANGUAGE)
        self._columns = {role: getattr(options, f"{role}_column") for role in corpora.COLUMNS}

    def new_parts(self, data: Path, earlier: TrainedSamples | None, finds_speakers: bool = True) -> Parts:
        """Return the parts of a new run.

        Args:
            earlier: What its initial weights were trained on, which is not held out.
            finds_speakers: As in `corpora.find`.
        """
        found = self._find(data, self._command, finds_speakers)
        train = self._measured(found["train"], "training")
        heldout = self._measured(found["heldout"], "held-out")
        if earlier:
            train, heldout = self._without_trained(Parts(train, heldout), earlier)
        self.report_unusable(heldout)
        return Parts(self._usable(train, heldout), heldout)

    def recorded_parts(self, data: Path, record: DataRecord) -> Parts:
        """Return the parts that a run began with, as far as they are still there. Newer recordings are ignored."""
        # A new split would not be the run's, so it needs neither remarks nor a choice of groups
        found = self._find(data, self._command._replace(say=say_nothing), finds_speakers=False)
        present = survey.measure([each for part in found.values() for each in part if not _text_flaw(each)])
        present = _as_at_the_start(present, record, self.say)
        if not present:
            raise DataError(f"{data} has no recordings with transcripts")
        is_heldout = np.array([each.utterance.split != "train" for each in present])
        samples = Samples.of(Parts(present, []).record())._replace(is_heldout=is_heldout)
        changes = Changes(Samples.of(record), samples, are_splits_given=not record.has_own_split)

        names = changes.recorded.names.tolist()
        recordings = []
        for name, match, is_gone in zip(names, changes.match, changes.gone, strict=True):
            recordings.append(_missing(os.fsdecode(name)) if is_gone else present[match])
        count = len(record.train.digests)
        train = recordings[:count]  # the missing ones too, so that the order of the others stays the same
        heldout = [each for each in recordings[count:] if each.utterance.text]
        if not heldout:
            raise DataError(f"{data} lacks the held-out recordings that the run began with")

        is_changed = changes.gone | changes.replaced
        changes.added[:] = False  # otherwise each recording that the run has left out would be reported as new
        differences = "; ".join(changes.describe(with_moved=False))
        if differences:
            self.say(f"warning: {data} has changed since the run began: {differences}")
        self.report_unusable(heldout)
        problem = ""
        if are_many(is_changed.sum(), len(is_changed)):
            problem = f"{is_changed.sum():,} of the run's recordings in {data} are missing or edited"
        return Parts(train, heldout, problem)

    def scored_split(self, data: Path, split: str | None) -> list[Recording]:
        """Return a split to evaluate on. None means the validation split, else the test split, else all."""
        utterances = corpora.read_split(data, split, self._columns, self._command)
        recordings = self._measured(utterances, "scored")
        self.report_unusable(recordings)
        return recordings

    def tokens(self, recordings: Sequence[Recording]) -> list[list[int]]:
        """Return the tokens that Whisper is to write for each recording. Of far too many, only the first."""
        enough = (self.whisper.limits.tokens + 1) * LONGEST_TOKEN  # a tokenizer needs over 100 bytes for a character
        texts = [each.utterance.text[:enough] for each in recordings]
        if self.options.lower_case:
            texts = [text.lower() for text in texts]
        return self.whisper.tokenize(texts)

    def all_tokens(self, recordings: Sequence[Recording]) -> Iterator[list[int]]:
        """Yield the `tokens` of a whole part, without holding them all."""
        for start in range(0, len(recordings), TOKENIZED_AT_ONCE):
            yield from self.tokens(recordings[start : start + TOKENIZED_AT_ONCE])

    def flaws(self, recordings: Sequence[Recording]) -> list[str]:
        """Return for each recording why it cannot be trained on, such as "are longer than 30 s", or "" if it can."""
        limits = self.whisper.limits
        flaws = []
        for recording, tokens in zip(recordings, self.all_tokens(recordings), strict=True):
            if recording.problem:
                flaws.append("cannot be read")
            elif recording.seconds > limits.seconds:
                flaws.append(f"are longer than {limits.seconds:g} s")
            elif len(tokens) > limits.tokens:
                flaws.append(f"have a transcript of more than {limits.tokens} tokens")
            else:
                flaws.append("")
        return flaws

    def report_unusable(self, heldout: Sequence[Recording]) -> None:
        flawed = _flawed(heldout, self.flaws(heldout))
        self._report(flawed, len(heldout), "held-out", "They count in the error rates, but not in the loss")

    def _find(self, data: Path, command: corpora.Command, finds_speakers: bool) -> dict[str, list[RecordedUtterance]]:
        heldout = None
        if self.options.heldout:
            folder = data.parent if data.is_file() else data
            heldout = folder / self.options.heldout
            if self.options.heldout_fraction:
                raise DataError("data_options.heldout and heldout_fraction exclude each other")
        found = corpora.find(data, heldout, self.options.heldout_fraction, self._columns, command, finds_speakers)
        corpora.check_audio(found)
        return found

    def _measured(self, utterances: Sequence[RecordedUtterance], kind: str) -> list[Recording]:
        """Return those that have a transcript. Without one nothing shows whether a recording is silent."""
        if not any(each.text for each in utterances):
            raise DataError(f"none of the {len(utterances):,} {kind} recordings has a transcript")
        flawed = [(each.name, _text_flaw(each)) for each in utterances if _text_flaw(each)]
        if len(flawed) == len(utterances):
            names = abridged([each.name for each in utterances if each.is_oversized])
            raise DataError(f"none of the {kind} recordings can be used, as they have {OVERSIZED}: {names}")
        self._report(flawed, len(utterances), kind, "They are left out")
        return survey.measure([each for each in utterances if not _text_flaw(each)])

    def _usable(self, train: list[Recording], heldout: list[Recording]) -> list[Recording]:
        flaws = self.flaws(train)
        held_out = {each.digest for each in heldout}
        for index, recording in enumerate(train):
            if recording.digest in held_out and not flaws[index]:
                flaws[index] = "are copies of held-out ones"
        self._report(_flawed(train, flaws), len(train), "training", "They are left out")
        usable = [recording for recording, flaw in zip(train, flaws, strict=True) if not flaw]
        if not usable:
            problem = f"none of the {len(train):,} training recordings can be used, as they {flaws[0]}"
            if train[0].problem:
                raise DataError(f"{problem}: {train[0].problem}")
            raise DataError(f"{problem}. A table with the columns offset and duration selects parts of long ones")
        return usable

    def _report(self, flawed: list[tuple[str, str]], total: int, kind: str, consequence: str) -> None:
        """Print a warning for each flaw, given pairs of a recording's name and its flaw."""
        names = defaultdict(list)
        for name, flaw in flawed:
            names[flaw].append(name)
            self.unusable.append((_cell(name), kind, flaw))
        for flaw, affected in names.items():
            self.say(
                f"warning: {len(affected):,} of {total:,} {kind} recordings {flaw}: {abridged(affected)}. {consequence}"
            )

    def _without_trained(self, parts: Parts, earlier: TrainedSamples) -> tuple[list[Recording], list[Recording]]:
        """Hold out only speakers whom the initial weights have not heard."""
        record = parts.record()
        recordings = parts.train + parts.heldout
        speakers = np.array([digest(os.fsencode(each.utterance.speaker)) for each in recordings], np.uint64)
        if len(set(speakers)) == 1:
            speakers = speakers[:0]
        fraction = None
        if record.has_own_split:
            fraction = self.options.heldout_fraction or splits.FRACTION
        is_heldout, remarks = untrained.hold_out(Samples.of(record), earlier, speakers, fraction)
        for remark in remarks:
            self.say(remark)
        train = [recordings[index] for index in np.flatnonzero(~is_heldout)]
        heldout = [recordings[index] for index in np.flatnonzero(is_heldout)]
        return train, heldout


def _text_flaw(utterance: RecordedUtterance) -> str:
    """Return why an utterance can be neither trained on nor scored, or ""."""
    if utterance.is_oversized:
        return f"have {OVERSIZED}"
    return "" if utterance.text else "have no transcript"


def _as_at_the_start(present: list[Recording], record: DataRecord, say: Callable[[str], None]) -> list[Recording]:
    """Give the recordings their recorded digests if these differ only in whether the file could be decoded.

    That depends on the decoders, so it does not show that the data were edited. If the run began without PyAV, its
    formats also stay unread, so that the scores stay comparable.
    """
    recorded = set(Samples.of(record).digests.tolist())
    recordings = list(present)
    recovered = []
    for index, recording in enumerate(present):
        utterance = recording.utterance
        path = utterance.audio
        if recording.digest in recorded or not path:
            continue
        unread = survey.unreadable(utterance, f"{path} could not be read when the run began")
        if features.CUT_SHORT in recording.problem:  # version 0.9.0 noticed that of an MP3 only in decoding it
            contents = survey.digest_of_contents(utterance, path)
            if contents in recorded:
                recordings[index] = recording._replace(digest=contents)
        elif unread.digest in recorded and files.needs_pyav(path):
            recordings[index] = unread
        elif unread.digest in recorded:
            recordings[index] = recording._replace(digest=unread.digest)
            recovered.append(utterance.name)
    if recovered:
        say(
            f"warning: {len(recovered):,} held-out recordings could not be read when the run began, but can now: "
            f"{abridged(recovered)}. Earlier scores counted all their words as errors"
        )
    return recordings


def _cell(text: str) -> str:
    """Return a cell that a spreadsheet shows as text. A tab, a line end or a quote could begin a formula too."""
    text = spreadsheet_text(re.sub(r"[\t\r\n]", " ", text))
    return f"'{text}" if text.startswith('"') else text


def _flawed(recordings: Sequence[Recording], flaws: Sequence[str]) -> list[tuple[str, str]]:
    """Return the name and the flaw of those that have one. The problem of a damaged recording begins with its file."""
    pairs = zip(recordings, flaws, strict=True)
    return [(recording.problem or recording.utterance.name, flaw) for recording, flaw in pairs if flaw]


def _recorded(recordings: Sequence[Recording]) -> Part:
    split = recordings[0].utterance.split if recordings else ""
    names = np.array([os.fsencode(each.utterance.name) for each in recordings], bytes)
    digests = np.array([each.digest for each in recordings], np.uint64)
    return Part(split, "", names, np.zeros(len(recordings), np.int64), digests)


def _missing(name: str) -> Recording:
    return Recording(RecordedUtterance(name, "", (), None), 0, 0, f"{name} is no longer in the data")
