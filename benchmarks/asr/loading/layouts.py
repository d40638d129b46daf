"""Read folders of audio and transcripts, in these layouts:

Kaldi style         text (UTTERANCE WORDS...), utt2spk (UTTERANCE SPEAKER; without it each has its own speaker), and
                    wav.scp (UTTERANCE FILE) or UTTERANCE.* or audio/UTTERANCE.*, in any format that `sound` reads.
                    FILE may be a command (see commands.py). With segments (UTTERANCE RECORDING BEGIN END, in seconds)
                    these are names of recordings, which without utt2spk are the speakers; reco2file_and_channel
                    (RECORDING FILE A or B) is the channel in files that have two.
LibriSpeech         as torchaudio keeps it: SPEAKER/CHAPTER/*.flac and *.trans.txt, at any depth
Speech Commands     as torchaudio keeps it: WORD/SPEAKER_nohash_N.wav, testing_list.txt, validation_list.txt; or with
                    the words in a folder audio, as on Kaggle
Transcripts         NAME.txt or NAME.lab beside each recording
Manifests           the rows that `common.manifests` has read

Paths in `wav.scp` are relative to its folder, to a folder above it, or to the working directory.
"""

import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.asr.loading import commands
from benchmarks.asr.loading.commands import WHOLE, Excerpt
from benchmarks.asr.loading.kaldi_tables import normalize_name, read_table
from benchmarks.common.loading import unpacking
from benchmarks.common.loading.ignored_files import is_ignored
from benchmarks.common.loading.manifests import Rows
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

AUDIO = {
    ".wav", ".flac", ".ogg", ".oga", ".opus", ".mp3", ".aiff", ".aif", ".aifc", ".au", ".snd", ".sph", ".caf", ".w64",
    ".wave",
}  # fmt: skip
OTHER_AUDIO = {".m4a", ".mp4", ".aac", ".wma", ".amr", ".webm"}  # they need PyAV, so a copy in AUDIO is preferred
Sound = tuple[Path | None, Excerpt]  # a file, and the excerpt of it
NONE: Sound = None, WHOLE
TRANSCRIPTS = (".txt", ".lab", ".normalized.txt")  # as the Montreal Forced Aligner and LibriTTS name them
TIMES = ("offset", "duration", "end")  # the columns of a manifest that select a part of a recording
MAX_TRANSCRIPT = 1_000_000  # characters, which take about 20 hours to say
OVERSIZED = f"a transcript of more than {MAX_TRANSCRIPT:,} characters"
SECONDS = re.compile(r"\d*[.,]?\d+(e[-+]?\d\d?)?", re.IGNORECASE)


@dataclass(frozen=True)
class RecordedUtterance:
    """A recorded utterance: speaker, words, the audio file (None: there is none), and the excerpt of it.

    Attributes:
        words: In lower case, as the aligner needs them.
        split: The split of the corpus that it is from.
        text: The transcript with its case, and with single spaces.
        is_oversized: Whether the transcript exceeds `MAX_TRANSCRIPT`. Only its first words are kept then.
    """

    name: str
    speaker: str
    words: tuple[str, ...]
    audio: Path | None
    excerpt: Excerpt = field(default=WHOLE, repr=False)
    split: str = field(default="train", repr=False, compare=False)
    text: str = field(default="", repr=False, compare=False)
    is_oversized: bool = field(default=False, repr=False, compare=False)


def _utterance(
    name: str, speaker: str, transcript: str, audio: Path | None, excerpt: Excerpt = WHOLE
) -> RecordedUtterance:
    is_oversized = len(transcript) > MAX_TRANSCRIPT
    if is_oversized:
        transcript = transcript[:100]
    text = " ".join(normalize_name(transcript).split())
    words = tuple(map(sys.intern, text.lower().split()))  # a large corpus repeats its words millions of times
    return RecordedUtterance(name, speaker, words, audio, excerpt, text=text, is_oversized=is_oversized)


def _read_transcript(path: Path) -> str:
    """Return the text of a file, or enough of it to see that it is oversized."""
    text = ""
    for piece in text_files.pieces(path):
        text += piece
        if len(text) > MAX_TRANSCRIPT:
            break
    return text


def kaldi_style(folder: Path) -> list[RecordedUtterance]:
    transcripts = read_table(folder / "text")
    recordings = kaldi_sounds(folder)
    speakers = {name: name for name in transcripts}
    if (folder / "segments").exists():
        segments = read_table(folder / "segments")
        speakers |= {name: normalize_name(line.split()[0]) for name, line in segments.items() if line}
    if (folder / "utt2spk").exists():
        speakers = {name: normalize_name(speaker) for name, speaker in read_table(folder / "utt2spk").items()}
        missing = [name for name in transcripts if not speakers.get(name)]
        if missing:
            others = f", nor for {len(missing) - 1} others" if missing[1:] else ""
            raise DataError(f"{folder / 'utt2spk'} has no speaker for {missing[0]}{others}")
    unlisted = transcripts.keys() - recordings.keys()
    sounds = recordings | {name: (folder / name, WHOLE) for name in unlisted if (folder / name).is_file()}
    return [
        _utterance(name, speakers[name], text, *sounds.get(name, NONE)) for name, text in sorted(transcripts.items())
    ]


def kaldi_sounds(folder: Path) -> dict[str, Sound]:
    """Return the sound of each utterance of a Kaldi folder, which needs no transcripts for that."""
    recordings = _recordings(folder)
    if not (folder / "segments").exists():
        return recordings
    return {name: _segment(name, line, recordings, folder) for name, line in read_table(folder / "segments").items()}


def _segment(name: str, line: str, recordings: dict[str, Sound], folder: Path) -> Sound:
    """Return the sound of a line of segments. Raises DataError if it has no times.

    A fifth column is the channel, from 0 on. An end of -1 is that of the recording.
    """
    try:
        recording, begin, end, *channel = line.split()
        times = float(begin), float(end)
        chosen = int(channel[0]) + 1 if channel else 0
    except ValueError as error:
        where = f"{folder / 'segments'}: {name} {line}"
        raise DataError(f"{where}: UTTERANCE RECORDING BEGIN END is expected, in seconds") from error
    file, excerpt = recordings.get(normalize_name(recording), NONE)
    return file, replace(
        excerpt, begin=times[0], end=times[1] if times[1] >= 0 else None, channel=chosen or excerpt.channel
    )


def _recordings(folder: Path) -> dict[str, Sound]:
    """Return the file of each recording, and the excerpt of it."""
    channels = _channels(folder / "reco2file_and_channel")
    return {
        name: (file, replace(excerpt, channel=channels[name]) if name in channels and not excerpt.channel else excerpt)
        for name, (file, excerpt) in _audio_files(folder).items()
    }


def _channels(path: Path) -> dict[str, int]:
    """Return the channel of each recording, from 1 on. It is A or B; or a number, from 0 on if one is 0."""
    if not path.exists():
        return {}
    codes = {name: line.split()[-1].upper() for name, line in read_table(path).items() if line}
    first = 0 if "0" in codes.values() else 1
    numbers = {name: int(code) - first if code.isdecimal() else ord(code[0]) - ord("A") for name, code in codes.items()}
    return {name: 1 + channel for name, channel in numbers.items()}


def _audio_files(folder: Path) -> dict[str, Sound]:
    if not (folder / "wav.scp").exists():
        files = [path for pattern in ("*", "audio/*") for path in below(folder, pattern)]
        kinds = ([path for path in files if path.suffix.lower() in suffixes] for suffixes in (OTHER_AUDIO, AUDIO))
        # A transcript may name the file itself
        return {
            normalize_name(name): (path, WHOLE) for paths in kinds for path in paths for name in (path.name, path.stem)
        }
    sounds: dict[str, Sound] = {}
    for name, entry in read_table(folder / "wav.scp").items():
        try:
            sounds[name] = commands.find(entry, folder)
        except DataError as error:
            raise DataError(f"{folder / 'wav.scp'}: {error}: run it first, and name the new file for {name}") from error
    return sounds


def librispeech(folder: Path) -> list[RecordedUtterance]:
    utterances = []
    for transcripts in sorted(below(folder, "**/*.trans.txt")):
        for name, text in read_table(transcripts).items():
            files = (transcripts.parent / f"{name}{suffix}" for suffix in (".flac", *sorted(AUDIO)))
            audio = next((file for file in files if file.exists()), None)
            utterances.append(_utterance(name, name.partition("-")[0], text, audio))
    return utterances


def speech_commands(folder: Path) -> dict[str, list[RecordedUtterance]]:
    heldout, testing = (read_table(folder / file).keys() for file in ("validation_list.txt", "testing_list.txt"))
    parts: dict[str, list[RecordedUtterance]] = {"train": [], "valid": [], "test": []}
    for audio in sorted(below(folder, "**/*_nohash_*.wav")):
        name = f"{audio.parent.name}/{audio.name}"
        word = audio.parent.name
        if name in testing:
            part = "test"
        elif name in heldout:
            part = "valid"
        else:
            part = "train"
        parts[part].append(_utterance(name, audio.name.partition("_nohash_")[0], word, audio))
    return parts


def with_transcripts(folder: Path) -> list[RecordedUtterance]:
    """Return the recordings below a folder, if any has a transcript. Their folders, if several, are speakers."""
    files = {normalize_name(str(path.relative_to(folder))): path for path in sorted(below(folder, "**/*.*"))}
    texts = {name.lower(): path for name, path in files.items() if name.lower().endswith(TRANSCRIPTS)}
    kinds = ([name for name, path in files.items() if path.suffix.lower() in ends] for ends in (OTHER_AUDIO, AUDIO))
    recordings = {name.rpartition(".")[0]: name for names in kinds for name in names}
    shared = len(Path(os.path.commonpath([*map(os.path.dirname, recordings)] or [""])).parts)  # folders that all are in
    utterances = []
    for stem, name in sorted(recordings.items()):
        beside = (f"{start}{end}".lower() for start in (stem, name) for end in TRANSCRIPTS)
        text = next((_read_transcript(texts[key]) for key in beside if key in texts), "")
        utterances.append(_utterance(stem, stem.split("/")[shared], text, files[name]))
    return utterances if any(spoken.words for spoken in utterances) else []


def from_rows(root: Path, rows: Rows) -> list[RecordedUtterance]:
    """Return the utterances of a manifest. Without speakers, each recording counts as one."""
    utterances: dict[tuple[str, Excerpt], RecordedUtterance] = {}
    has_offsets = any(rows.cells.get("offset", ()))  # a duration alone is only a note, in any unit
    for row, file in enumerate(rows.files):
        cells = {role: column[row] for role, column in rows.cells.items()}
        recording = normalize_name(unpacking.original_name(file))
        excerpt = excerpt_of(cells, f"{rows.table.path}, {file}") if has_offsets else WHOLE
        name = f"{recording}@{excerpt.begin:.3f}" if has_offsets else recording
        speaker = normalize_name(cells.get("speaker") or recording)
        spoken = _utterance(name, speaker, cells["text"], root / file if file else None, excerpt)
        if utterances.setdefault((file or str(row), excerpt), spoken).words != spoken.words:
            advice = "if they are parts of it, give the columns offset and duration, in seconds"
            raise DataError(f"{rows.table.path} has two transcripts for {name}: {advice}")
    return list(utterances.values())


def excerpt_of(cells: dict[str, str], place: str) -> Excerpt:
    times = [cells.get(role) or "0" for role in TIMES]
    wrong = [time for time in times if not SECONDS.fullmatch(time)]
    if wrong:
        raise DataError(f"{place}: {wrong[0]} is not a time in seconds")
    begin, duration, end = (float(time.replace(",", ".")) for time in times)
    return Excerpt(begin=begin, end=end or (begin + duration if duration else None))


def below(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths that match the pattern, without files and folders that operating systems create."""
    return (path for path in folder.glob(pattern) if not any(map(is_ignored, path.relative_to(folder).parts)))
