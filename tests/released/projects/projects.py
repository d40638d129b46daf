"""Run the users' projects in sources/ with any version, and note what they print, score and export."""

import json
import re
import shutil
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from conftest import REPOSITORY, python_with_pytorch
from PIL import Image

from benchmarks.measurements.harness import mpi
from released import jobs

HERE = Path(__file__).resolve().parent
ANSWERS = HERE / "answers.json"
EXPORT = "-m horovod_dpsgd.export run"
EVALUATE = "{source}/benchmarks/inference/evaluate.py run --output scores.json"
NUMBER = re.compile(r"-?\d+\.\d+(?:e-?\d+)?")


class Project(NamedTuple):
    """What a user runs.

    Attributes:
        folder: Its files, in sources/.
        commands: The arguments of `python` for each command. {source} stands for the folder of the version.
        ranks: How many run the first command.
        right: The release whose answer counts where they disagree.
        is_ambiguous: Whether its network depends on the way of importing it, of which only later releases warn.
        is_on_path: Whether its folder is on PYTHONPATH.
    """

    folder: str
    commands: list[str]
    ranks: int = 1
    right: str | None = None
    is_ambiguous: bool = False
    is_on_path: bool = False


def task(name: str, options: str = "", *further: str, **keys) -> Project:
    train = f"train.py --output run --set task={name} {options}"
    return Project("tasks", [train, *further, f"{EXPORT} weights.pt"], **keys)


def network(model: str, options: str = "", *further: str, **keys) -> Project:
    train = f"{{source}}/benchmarks/cv/train.py --recipe images.yaml --output run --set model={model} {options}"
    return Project("networks", [train, *further, f"{EXPORT} exported", "apply.py"], **keys)


PROJECTS = {
    "plain task": task("Plain", "--set accumulate=2", f"{EVALUATE} --task train.py:Plain", ranks=2),
    "resumed task": task("Plain", "--set momentum=0.9", "train.py --output run --resume --max-steps 12"),
    "continued task": task("Plain", "--output first", "train.py --output run --init-from first"),
    "kept loader": task("KeptLoader", ranks=2, right="0.8.0"),
    "cache on disk": task("Caching", right="0.8.0"),
    "random split": task("RandomSplit", right="0.9.0"),
    "fields of two sizes": task("TwoSizes", "--set accumulate=2", right="0.8.0"),
    "empty fields": task("Outliers", right="0.8.0"),
    "own micro-batches": task("Cutting", right="0.9.0"),
    "class with options": network("convolutions.py:Net", "--set model_options.width=3", ranks=2),
    "cached backbone": network("backbone.py:make", right="0.8.0"),
    "import of a neighbor": network("models/neighbor.py:make", "", f"{EVALUATE} --model models/neighbor.py:make"),
    "fallback import": network("models/fallback.py:make", right="0.8.0", is_ambiguous=True),
    "fallback in code/": network("code/net.py:make", right="0.8.0"),
    "fallback in a dotted folder": network("mlp-2.1/net.py:make", right="0.8.0"),
    "fallback in a broken package": network("zoo/net.py:make", right="0.8.0"),
    "optional relative import": network("models/optional_relative.py:make", right="0.9.0", is_ambiguous=True),
    "optional absolute import": network("models/optional_absolute.py:make", right="0.9.0", is_ambiguous=True),
    "root on the path": network("models/absolute.py:make", right="0.9.0", is_ambiguous=True, is_on_path=True),
    "absolute import": network("models/absolute.py:make", right="0.9.0"),
    "relative import": network("models/relative.py:make", right="0.9.0"),
    "appended path": network("models/appended.py:make", right="0.8.0"),
    "folder named torch": network("models/torch/net.py:make", right="0.8.0"),
    "script": Project("scripts", ["train.py ring"], ranks=2),
    "periodic topology": Project("scripts", ["train.py periodic"], ranks=2),
}


def answer(project: Project, source: Path, folder: Path) -> dict[str, list]:
    """Run a project in a new folder with the version in `source`. Raises AssertionError if a command fails."""
    shutil.copytree(HERE / "sources" / project.folder, folder)
    if project.folder == "networks":
        write_images(folder / "images")
    lines = []
    for index, command in enumerate(project.commands):
        launcher = mpi.mpirun(project.ranks) if index == 0 and project.ranks > 1 else []
        words = [word.format(source=source) for word in command.split()]
        done = jobs.run(source, folder, [*launcher, python_with_pytorch(), *words], project.is_on_path)
        lines += sorted((done.stdout + done.stderr).splitlines())  # ranks print in any order
    others = [line for line in lines if "may give two networks" not in line]
    assert source != REPOSITORY or (others != lines) == project.is_ambiguous, lines
    return printed(others) | stored(folder)


def write_images(folder: Path) -> None:
    noise = np.random.RandomState(0)
    for number in range(30):
        pixels = noise.randint(160, size=(8, 8, 3), dtype=np.uint8)
        pixels[..., number % 3] += 40
        path = folder / "rgb"[number % 3] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(path)


def printed(lines: list[str]) -> dict[str, list]:
    """Return the project's own lines. Our warnings are only counted, since their wording may change."""
    own = [line for line in lines if line.startswith("project:")]
    return {
        "lines": [NUMBER.sub("#", line) for line in own],
        "numbers": [float(number) for number in NUMBER.findall(" ".join(own))],
        "warnings": [sum(line.startswith("warning:") for line in lines)],
    }


def stored(folder: Path) -> dict[str, list]:
    found = {}
    if (folder / "run").exists():
        result = json.loads((folder / "run/result.json").read_text())
        found["result"] = [result["steps"], result["heldout"]["loss"], result["heldout"]["error_percent"]]
        found["best"] = [result["best"]["step"], result["best"]["loss"]]
        metrics = map(json.loads, (folder / "run/metrics.jsonl").read_text().splitlines())
        found["evaluations"] = [line["heldout_loss"] for line in metrics if "heldout_loss" in line]
    if (folder / "scores.json").exists():
        found["evaluate"] = [json.loads((folder / "scores.json").read_text())["loss"]]
    if (folder / "weights.pt").exists():
        found["weights"] = [weight.norm().item() for weight in torch.load(folder / "weights.pt").values()]
    return found
