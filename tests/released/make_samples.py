"""Let commits write small runs and optimizer states from generated data, into samples/VERSION-COMMIT.tar.xz.

make samples COMMIT=HEAD

If a commit has its archive already, that only gets the runs that it lacks.
"""

import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml
from conftest import REPOSITORY, find_program, session_resources

from released import sample_data
from released.jobs import END, SAMPLES, SAVED, launch, train

SHARED = {"algo": "dpsgd", "device": "cpu", "batch_size": 4, "max_steps": END, "checkpoint_every": SAVED}
IMAGES = SHARED | {
    "task": "folder",
    "data_dir": "images",
    "data_options": {"image_size": 8, "workers": 0},
    "model": "mlp",
    "model_options": {"hidden": [4]},
    "lr": 0.005,
    "momentum": 0.9,
}
TEXT = SHARED | {
    "task": "text",
    "data_dir": "text",
    "data_options": {"vocabulary": 300, "block_size": 8, "heldout": "valid"},
    "model": "transformer",
    "model_options": {"width": 4, "hidden": 4, "heads": 1, "layers": 1},
    "optimizer": "adam",
    "lr": 0.03,
}
WHISPER = SHARED | {
    "task": "whisper",
    "data_dir": "vowels",
    "data_options": {"language": "de", "workers": 0},
    "model": "hf:whisper",
    "optimizer": "adamw",
    "lr": 0.003,
    "eval_own": False,
}
# The data of these are split by the run, or read by rules that have changed. So the release also scores the checkpoint
SCORED = SHARED | {"eval_every": SAVED, "eval_own": False}
TUNING = SCORED | {"optimizer": "adamw", "lr": 0.01}
CHAT = TUNING | {
    "task": "chat",
    "data_dir": "chats.jsonl",
    "data_options": {"block_size": 32},
    "model": "hf:base",
    "model_options": {"pretrained": True, "lora_rank": 1},
}
LABELLED = TUNING | {
    "task": "passages",
    "data_dir": "reviews.jsonl",
    "model": "hf:encoder",
    "model_options": {"pretrained": True},
}
SPEECH = SCORED | {
    "task": "speech",
    "data_dir": "speech",
    "data_options": {"unroll": 4},
    "model": "bilstm",
    "model_options": {"layers": 1, "cells": 2, "bottleneck": None},
    "lr": 0.1,
    "momentum": 0.9,
}
RECIPES = {
    "cv-folders": IMAGES,
    "nlp-text": TEXT,
    "cv-elastic": IMAGES,
    "asr-whisper": WHISPER,
    "nlp-sharded": TEXT | {"shard_model": True},
    "nlp-one-learner": TEXT | {"ranks_per_learner": 2},
    "cv-own-split": IMAGES | SCORED | {"data_dir": "photos"},
    "nlp-chat-lora": CHAT,
    "nlp-labelled": LABELLED,
    "asr-prepared": SPEECH,
}


def runs_of(source: Path) -> list[str]:
    """Returns the runs that a commit can train."""
    modules = {path.stem for path in source.glob("horovod_dpsgd/training/**/*.py")}
    is_possible = {
        "cv-elastic": any(name.startswith("elastic") for name in modules),
        "asr-whisper": (source / "benchmarks/asr/whisper_task.py").exists(),
        "nlp-sharded": "sharding" in modules,
        "nlp-one-learner": bool({"common_tensors", "learner_tensors"} & modules),
        "cv-own-split": any(source.glob("benchmarks/cv/**/layouts.py")),
        "nlp-chat-lora": (source / "benchmarks/nlp/chat_task.py").exists(),
        "nlp-labelled": (source / "benchmarks/nlp/labelled_task.py").exists(),
    }
    return [name for name in RECIPES if is_possible.get(name, True)]


def write_run(source: Path, folder: Path, name: str) -> None:
    """The run keeps its result, but only the checkpoint from its middle."""
    if not (folder / RECIPES[name]["data_dir"]).exists():
        sample_data.WRITERS[RECIPES[name]["data_dir"]](folder, source)
    (folder / f"{name}.yaml").write_text(yaml.safe_dump(RECIPES[name]))
    train(source, folder, name, "--recipe", f"{name}.yaml")
    run = folder / name
    for path in [*sorted(run.glob("checkpoints/[!.]*"))[1:], *run.glob("events.out.*"), *run.glob(".lock-*")]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    if name.endswith("elastic"):  # it resumes from the mean, and so ends elsewhere than without a resume
        (run / "result.json").unlink()
        resumed = shutil.copytree(folder, folder.parent / f"resumed-{name}")
        train(source, resumed, name, "--resume", "auto")
        shutil.copy(resumed / name / "result.json", run)
    result = json.loads((run / "result.json").read_text())
    for path in [*run.glob(".horovod_dpsgd/base/sources.json"), *run.glob("export/adapter_config.json")]:
        path.write_text(path.read_text().replace(f"{folder.resolve()}/", ""))
    (run / "result.json").write_text(json.dumps(result | {"hosts": ["host"] * len(result["hosts"])}))


def pack(folder: Path, target: Path) -> None:
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    for path in files:
        for local in (folder.parent, REPOSITORY, sys.prefix):
            assert str(local).encode() not in path.read_bytes(), f"{path} contains the local path {local}"
    with tarfile.open(target, "w:xz") as archive:
        for path in files:
            entry = tarfile.TarInfo(str(path.relative_to(folder)))  # without its owner and time
            entry.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(entry, file)


def make_samples(commit: str, scratch: Path) -> Path:
    source, folder = scratch / "source", scratch / "sample"
    git = ["git", "-C", str(REPOSITORY)]
    commit = subprocess.check_output([*git, "rev-parse", "--short=8", f"{commit}^{{commit}}"], text=True).strip()
    subprocess.run([*git, "archive", "-o", scratch / "source.zip", commit, "horovod_dpsgd", "benchmarks"], check=True)
    shutil.unpack_archive(scratch / "source.zip", source)
    version = re.search(r'__version__ = "(.+)"', (source / "horovod_dpsgd/__init__.py").read_text())[1]

    target = SAMPLES / f"{version}-{commit}.tar.xz"
    if target.exists():
        shutil.unpack_archive(target, folder)
    else:
        (folder / "states").mkdir(parents=True)
        launch(source, folder, find_program("stored_states.py"), "store", "states")
        assert json.loads((folder / "states/store-0.json").read_text())["version"] == version, "other code was imported"
        shutil.rmtree(folder / "states/resumed", ignore_errors=True)
    for name in runs_of(source):
        if not (folder / name).exists():
            write_run(source, folder, name)
    pack(folder, target)
    return target


if __name__ == "__main__":
    with session_resources:
        for commit in sys.argv[1:]:
            with tempfile.TemporaryDirectory() as scratch:
                print(make_samples(commit, Path(scratch)), flush=True)
