"""Run the commands in Kaldi's tables (entries that end in |) without a shell, if all their programs are known.

Kaldi runs any command in a table. But tables often come with a downloaded corpus, and reading one should not execute
arbitrary programs.
"""

import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby
from pathlib import Path

from horovod_dpsgd.errors import DataError

TOOLS = {  # programs that read bytes, sound or arrays from a file or standard input, and write to standard output
    "cat", "head", "tail", "gunzip", "zcat", "bzcat", "xzcat",
    "sph2pipe", "sox", "flac", "ffmpeg", "wav-copy", "wav-reverberate", "mpg123", "lame", "opusdec", "oggdec",
    "copy-feats", "copy-matrix", "copy-vector", "copy-int-vector",
}  # fmt: skip
STDERR_REDIRECT = re.compile(r"\s2>\s*/dev/null\b")
PLAIN = re.compile(r"[\w ./:=,+|-]*")  # a command without quotes, in which only | means something to a shell
INDIRECT = re.compile(r"(\w+,)*scp[,:]|--config=")  # Kaldi's programs run the commands in such a file

Command = tuple[tuple[str, ...], ...]  # the argv of each program in a pipeline


def is_command(entry: str) -> bool:
    return entry.rstrip().endswith("|") or entry.lstrip().startswith("|")


def parse(entry: str) -> Command:
    """Return the argv of each program in a command. Raises DataError if it needs a shell for more than pipes."""
    command = tuple(tuple(some) for is_pipe, some in groupby(_words(entry), "|".__eq__) if not is_pipe)
    if not command or any(not word.strip("();<>|&") for stage in command for word in stage):
        raise DataError(f"{entry} is a command for a shell, and not run here")
    return command


def check(command: Command) -> None:
    """Raise DataError if a program of the command is not allowed, or not on PATH."""
    for words in command:
        _program(words)


@lru_cache(maxsize=1)  # the utterances of a recording follow one another
def output(command: Command) -> bytes:
    """Return what a command writes. Raises DataError if it fails, and as `check` does."""
    content = b""
    for words in command:
        done = subprocess.run([_program(words), *words[1:]], input=content, capture_output=True, check=False)
        if done.returncode:
            why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"exit status {done.returncode}"
            raise DataError(f"{shlex.join(words)} failed: {why}")
        content = done.stdout
    return content


def _words(entry: str) -> list[str]:
    if PLAIN.fullmatch(entry) and "||" not in entry:  # shlex is slow, and a table may have a million lines
        return entry.replace("|", " | ").split()
    lexer = shlex.shlex(STDERR_REDIRECT.sub("", entry), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        return list(lexer)
    except ValueError as error:
        raise DataError(f"the command {entry} is damaged ({error})") from error


def _program(words: Sequence[str]) -> str:
    """Return the path of a command's program."""
    name = Path(words[0]).name
    if not _is_known(name, *words[1:]):
        raise DataError(f"{shlex.join(words)} is a command that is not run here")
    path = shutil.which(name)
    if path is None:
        raise DataError(f"{shlex.join(words)} needs {name}, which is not on PATH")
    return path


def _is_known(program: str, *arguments: str) -> bool:
    """Return whether a program is in `TOOLS`, and so are those that it would start.

    sox and Kaldi's programs take a command in place of a file, and hand it to a shell.
    """
    for word in arguments:
        option, _, value = word.partition("=") if word.startswith("--") else ("", "", word)
        files = value.split(",") if option.startswith("--additive") else [value]
        for inner in filter(is_command, files):
            if "$" in inner or "`" in inner or not all(_is_known(*words) for words in parse(inner)):
                return False
    return program in TOOLS and not any(map(INDIRECT.match, arguments))
