"""Read recordings as Kaldi's wav.scp names them: by a file, by its place in an archive, or by a command that ends in |.

    sw02001-A sph2pipe -f wav -p -c 1 swb1/sw02001.sph |

The usual commands only select a channel or convert the format or sample rate. They are emulated, without the programs.
Other commands are run as `pipelines` allows.
"""

import getopt
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.asr.loading import pipelines
from benchmarks.common.loading.listing import resolve_path

ARCHIVE = re.compile(r"(.+\.ark):(\d+)$")
STANDARD = "-"  # for standard input and output


@dataclass(frozen=True)
class Excerpt:
    """The part of a file to read.

    Attributes:
        command: The pipeline that outputs the audio, if it cannot be emulated.
        offset: The byte in an archive where a WAV begins.
        channel: 1-based (None: the mean of all).
        begin, end: In seconds (None: to the end).
        rate: The sample rate to convert to.
    """

    command: pipelines.Command = ()
    offset: int | None = None
    channel: int | None = None
    begin: float = 0.0
    end: float | None = None
    rate: int | None = None


WHOLE = Excerpt()


def find(entry: str, folder: Path) -> tuple[Path, Excerpt]:
    """Return the file that an entry of the wav.scp in `folder` refers to, and the excerpt to read.

    Raises DataError for a command that is not allowed.
    """
    if not entry.endswith("|"):
        return _in_archive(entry, folder)
    stages = pipelines.parse(entry)
    known = _emulate(stages)
    if known:
        name, excerpt = known
        path, place = _in_archive(name, folder)
        return path, excerpt if place is WHOLE else replace(excerpt, offset=place.offset)
    command = tuple((stage[0], *(_resolve_argument(word, folder) for word in stage[1:])) for stage in stages)
    pipelines.check(command)
    files = [Path(word) for stage in command for word in stage[1:] if Path(word).is_file()]
    return files[0] if files else folder / stages[0][-1], Excerpt(command)


def _resolve_argument(word: str, folder: Path) -> str:
    """Return the path of the file that an argument names, or the argument itself if it is not a file."""
    path, place = _in_archive(word, folder) if not word.startswith("-") else (Path(), WHOLE)
    if not path.is_file():
        return word
    return str(path) if place.offset is None else f"{path}:{place.offset}"


def _in_archive(name: str, folder: Path) -> tuple[Path, Excerpt]:
    match = ARCHIVE.match(name)
    if match:
        return resolve_path(match[1], folder), Excerpt(offset=int(match[2]))
    return resolve_path(name, folder), WHOLE


# ---- emulation of the usual commands ----


def _emulate(stages: Sequence[Sequence[str]]) -> tuple[str, Excerpt] | None:
    """Return the file and the excerpt that a command reads, or None if one of its programs cannot be emulated."""
    file = ""
    excerpt = WHOLE
    for program, *words in stages:
        try:
            source, its = KNOWN[program.rpartition("/")[2]](words)
        except KeyError, getopt.GetoptError, ValueError:  # another program, or options that change the sound
            return None
        if (source == STANDARD) != bool(file):
            return None
        if file and its.channel:  # the first program has chosen one already, or mixed them
            return None
        file = file or source
        excerpt = Excerpt(channel=its.channel or excerpt.channel, rate=its.rate or excerpt.rate)
    return (file, excerpt) if file else None


def _sph2pipe(words: Sequence[str]) -> tuple[str, Excerpt]:
    options, (file,) = getopt.gnu_getopt(words, "puaf:c:")
    return file, Excerpt(channel=int(dict(options).get("-c", 0)) or None)


def _flac(words: Sequence[str]) -> tuple[str, Excerpt]:
    _, file = getopt.gnu_getopt(words, "cds", ["stdout", "decode", "silent", "totally-silent"])
    return " ".join(file), WHOLE  # a name with spaces may lack its quotes


def _copied(words: Sequence[str]) -> tuple[str, Excerpt]:
    """Emulate `wav-copy IN -` and `cat IN`."""
    _, (file, *to) = getopt.gnu_getopt(words, "")
    if to not in ([], [STANDARD]):
        raise ValueError(to)
    return file, WHOLE


def _sox(words: Sequence[str]) -> tuple[str, Excerpt]:
    """sox [-t TYPE] IN [-t wav] [-r RATE] [-b BITS] [-e ENCODING] [-c 1] - [remix CHANNEL] [rate RATE] [channels 1]"""
    plain = "DGRSqV:"  # options about dither and messages
    _, (file, *words) = getopt.getopt(words, f"{plain}t:")
    flags, (to, *effects) = getopt.getopt(words, f"{plain}t:r:b:e:c:LB")
    rate = dict(flags).get("-r")
    channel = None
    while effects:
        name, value, *effects = effects
        if name == "remix" and value.isdecimal() and channel is None:
            channel = int(value)
        elif name == "rate":
            rate = value
        elif (name, value) not in (("remix", "-"), ("channels", "1")):
            raise ValueError(name)
    if to != STANDARD:
        raise ValueError(to)
    return file, Excerpt(channel=channel, rate=_samples(rate) if rate else None)


def _samples(rate: str) -> int:
    """Return samples per second: sox takes 16000, 16k and 22.05k."""
    return round(1000 * float(rate[:-1])) if rate.endswith("k") else int(rate)


KNOWN: dict[str, Callable[[Sequence[str]], tuple[str, Excerpt]]] = {
    "sph2pipe": _sph2pipe,
    "flac": _flac,
    "sox": _sox,
    "wav-copy": _copied,
    "cat": _copied,
}
