"""Read folders of audio and transcripts, in these layouts:

Kaldi style         text (UTTERANCE WORDS...), utt2spk (UTTERANCE SPEAKER; without it each has its own speaker), and
                    wav.scp (UTTERANCE FILE) or UTTERANCE.* or audio/UTTERANCE.*, in any format soundfile reads.
                    FILE may be a command (see commands.py). With segments (UTTERANCE RECORDING BEGIN END, in seconds)
                    these are names of recordings, which without utt2spk are the speakers; reco2file_and_channel
                    (RECORDING FILE A or B) is the channel in files that have two.
LibriSpeech         as torchaudio keeps it: SPEAKER/CHAPTER/*.flac and *.trans.txt, at any depth
Speech Commands     as torchaudio keeps it: WORD/SPEAKER_nohash_N.wav, testing_list.txt, validation_list.txt; or with
                    the words in a folder audio, as on Kaggle
"""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.asr import commands
from benchmarks.asr.commands import WHOLE, Excerpt
from benchmarks.asr.kaldi_tables import normalize_name, read_table
from benchmarks.litter import is_litter
from horovod_dpsgd.errors import DataError

AUDIO = {
    ".wav", ".flac", ".ogg", ".oga", ".opus", ".mp3", ".aiff", ".aif", ".aifc", ".au", ".snd", ".sph", ".caf", ".w64",
    ".wave",
}  # fmt: skip
OTHER_AUDIO = {".m4a", ".mp4", ".aac", ".wma", ".amr", ".webm"}  # soundfile cannot read them, and reports it
Sound = tuple[Path | None, Excerpt]  # a file, and the excerpt of it
NONE: Sound = None, WHOLE
LAYOUTS = "a file text (Kaldi style), *.trans.txt (LibriSpeech), or validation_list.txt (Speech Commands)"


@dataclass(frozen=True)
class RecordedUtterance:
    """A recorded utterance: speaker, words, the audio file (None: there is none), and the excerpt of it."""

    name: str
    speaker: str
    words: tuple[str, ...]
    audio: Path | None
    excerpt: Excerpt = field(default=WHOLE, repr=False)


def find(train: Path, heldout: Path | None, fraction: float | None) -> dict[str, list[RecordedUtterance]]:
    """Return the utterances of both parts: of two folders, or of one folder with a fraction of its speakers held out.

    Speech Commands has its own split, whose test set is in neither part. Raises DataError if a folder has an unknown
    layout, or if it is not clear what is held out.
    """
    if not heldout and not fraction and (train / "validation_list.txt").is_file():
        parts = speech_commands(train)
    elif heldout and not fraction:
        parts = {"train": read(train), "heldout": read(heldout)}
    elif fraction and not heldout:
        parts = {"train": [], "heldout": []}
        for spoken in read(train):
            parts["heldout" if zlib.crc32(spoken.speaker.encode()) < fraction * 2**32 else "train"].append(spoken)
    else:
        raise DataError("one of --heldout DIR and --heldout-fraction F is needed")
    for name, part in parts.items():
        if not part:
            why = ": it has too few speakers for that fraction" if fraction else ""
            folder = heldout if heldout and name == "heldout" else train
            raise DataError(f"the {name} part of {folder} has no utterances{why}")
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


def read(folder: Path) -> list[RecordedUtterance]:
    """Return the utterances of a folder in any of the layouts. Raises DataError for an unknown layout."""
    if not folder.is_dir():
        raise DataError(f"{folder} is not a folder")
    if (folder / "text").is_file():
        return kaldi_style(folder)
    if any(_below(folder, "**/*.trans.txt")):
        return librispeech(folder)
    if (folder / "validation_list.txt").is_file():
        return [spoken for part in speech_commands(folder).values() for spoken in part]
    raise DataError(f"{folder} has an unknown layout: it should hold {LAYOUTS}")


def kaldi_style(folder: Path) -> list[RecordedUtterance]:
    transcripts = read_table(folder / "text")
    recordings = _recordings(folder)
    speakers = {name: name for name in transcripts}
    if (folder / "segments").exists():
        segments = read_table(folder / "segments")
        speakers |= {name: normalize_name(line.split()[0]) for name, line in segments.items() if line}
        recordings = {name: _segment(name, line, recordings, folder) for name, line in segments.items()}
    if (folder / "utt2spk").exists():
        speakers = {name: normalize_name(speaker) for name, speaker in read_table(folder / "utt2spk").items()}
        if missing := [name for name in transcripts if not speakers.get(name)]:
            others = f", nor for {len(missing) - 1} others" if missing[1:] else ""
            raise DataError(f"{folder / 'utt2spk'} has no speaker for {missing[0]}{others}")
    unlisted = transcripts.keys() - recordings.keys()
    sounds = recordings | {name: (folder / name, WHOLE) for name in unlisted if (folder / name).is_file()}
    return [
        RecordedUtterance(name, speakers[name], _words(text), *sounds.get(name, NONE))
        for name, text in sorted(transcripts.items())
    ]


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
        files = [path for pattern in ("*", "audio/*") for path in _below(folder, pattern)]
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
    for transcripts in sorted(_below(folder, "**/*.trans.txt")):
        for name, text in read_table(transcripts).items():
            files = (transcripts.parent / f"{name}{suffix}" for suffix in (".flac", *sorted(AUDIO)))
            audio = next((file for file in files if file.exists()), None)
            utterances.append(RecordedUtterance(name, name.partition("-")[0], _words(text), audio))
    return utterances


def speech_commands(folder: Path) -> dict[str, list[RecordedUtterance]]:
    heldout, testing = (read_table(folder / file).keys() for file in ("validation_list.txt", "testing_list.txt"))
    parts: dict[str, list[RecordedUtterance]] = {"train": [], "heldout": []}
    for audio in sorted(_below(folder, "**/*_nohash_*.wav")):
        name, word = f"{audio.parent.name}/{audio.name}", audio.parent.name
        if name not in testing:
            speaker = audio.name.partition("_nohash_")[0]
            part = "heldout" if name in heldout else "train"
            parts[part].append(RecordedUtterance(name, speaker, (word.lower(),), audio))
    return parts


def _words(text: str) -> tuple[str, ...]:
    return tuple(normalize_name(text).lower().split())


def _below(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths that match the pattern, without files and folders that operating systems create."""
    return (path for path in folder.glob(pattern) if not any(map(is_litter, path.relative_to(folder).parts)))
