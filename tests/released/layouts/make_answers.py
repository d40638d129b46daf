"""Store in answers.json what the releases make of the generated folders. It needs the repository's history.

PYTHONPATH=tests python -m released.layouts.make_answers
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from released.jobs import check_out
from released.layouts.folder import checksum
from released.layouts.layouts import LAYOUTS, SEEDS, generate

HERE = Path(__file__).resolve().parent
ANSWERS = HERE / "answers.json"
RELEASES = {"0.7.0": "ea25d0a4", "0.8.0": "2c67bcd3"}
REFUSED = "refused"


def relative(samples, root: Path) -> list[tuple[str, str]]:
    return [(name.removeprefix(f"{root}/"), label) for name, label in samples]


def answer(reading, root: Path) -> str:
    """Return the classes, and the size and checksum of each part. The order counts, since a resume depends on it."""
    if reading is None:
        return REFUSED
    classes, *parts = reading
    sizes = [f"{len(samples)}:{checksum(relative(samples, root))}" for samples in parts]
    return " ".join([*classes, *sizes])


def read_with(commit: str, folders: list, scratch: Path) -> list:
    source = check_out(commit, scratch)
    env = os.environ | {"PYTHONPATH": str(source), "XDG_CACHE_HOME": str(source / "cache")}
    command = [sys.executable, HERE / "read_with_release.py"]
    return json.loads(subprocess.check_output(command, input=json.dumps(folders), text=True, env=env))


def make_answers(scratch: Path) -> dict[str, dict[str, str]]:
    answers = {}
    folders = []
    for name in LAYOUTS:
        for seed in range(SEEDS):
            kind, folder = generate(name, seed)
            key = f"{name}-{seed}"
            answers[key] = {"files": folder.checksum()}
            folders.append((kind, str(folder.write(scratch / key / "data")), folder.options))
    for release, commit in RELEASES.items():
        for key, reading in zip(answers, read_with(commit, folders, scratch), strict=True):
            answers[key][release] = answer(reading, scratch / key / "data")
    return answers


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        answers = make_answers(Path(scratch))
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in answers.items()]
    ANSWERS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
