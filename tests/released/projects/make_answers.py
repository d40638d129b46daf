"""Store in answers.json what the releases make of the users' projects. It needs the repository's history.

PYTHONPATH=tests python -m released.projects.make_answers [PROJECT ...]
"""

import json
import sys
import tempfile
from pathlib import Path

from conftest import session_resources

from released import jobs
from released.projects.projects import ANSWERS, PROJECTS, answer

RELEASES = {
    "0.8.0": "2c67bcd3",
    "0.9.0": "4610f233",
    "0.10.0": "62e27f14",
    "0.11.0": "1148fa69",
    "0.12.0": "f5ca8f54",
    "0.13.0": "268eb48f",
    "0.14.0": "90f290b0",
}


def main() -> None:
    answers = json.loads(ANSWERS.read_text())
    with session_resources, tempfile.TemporaryDirectory() as scratch:
        for release, commit in RELEASES.items():
            source = jobs.check_out(commit, Path(scratch))
            for name in sys.argv[1:] or PROJECTS:
                try:
                    found = answer(PROJECTS[name], source, Path(scratch, release, name, "project"))
                except AssertionError as error:
                    print(f"{name} fails with {release}: {error}", flush=True)
                    found = None
                answers.setdefault(name, {})[release] = found
    lines = [f"{json.dumps(name)}: {json.dumps(answers[name])}" for name in PROJECTS]
    ANSWERS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
