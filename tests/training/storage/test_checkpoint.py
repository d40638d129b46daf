"""Checkpoints are complete or absent, are checked before they are used, and resume a run bit for bit."""

import errno
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch
from conftest import HUNG, REPOSITORY, environment, find_program, mpi_library, slow
from support.checkpoints import OneLearner, save_step, save_steps, state

from benchmarks.measurements.harness import mpi
from horovod_dpsgd import export
from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.export import save
from horovod_dpsgd.report import runs
from horovod_dpsgd.system.checkpoint_files import CheckpointError
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, file_name, folder_of, folders
from horovod_dpsgd.training.storage.checkpoints.search import Found

TRAIN = REPOSITORY / "benchmarks/cv/train.py"
FAULTY = REPOSITORY / "tests/reliability/faulty_train.py"
SHORT = ["--synthetic", "--batch-size", 300, "--log-every", 4]


def test_what_was_saved_is_loaded(tmp_path):
    torch.manual_seed(3)
    save_steps(tmp_path, 5)
    drawn = torch.rand(4)
    manifest = checkpoint.newest(tmp_path, pytest.fail)
    loaded = checkpoint.load(manifest, OneLearner())
    assert (manifest.step, manifest.world_size) == (5, 1)
    assert torch.equal(loaded["algorithm"]["model"]["w"], torch.full((3,), 5.0))
    assert torch.equal(torch.rand(4), drawn), "the random state must be restored too"


def test_only_the_newest_are_kept(tmp_path):
    assert save_steps(tmp_path, 1, 2, 3, 10, keep=2) == ["step-00000003", "step-00000010"]
    assert save_steps(tmp_path, 11, 12) == [f"step-{step:08d}" for step in (3, 10, 11, 12)], "0 must keep all"


def test_the_same_step_can_be_saved_again(tmp_path):
    save_steps(tmp_path, 4)
    save_step(tmp_path, 4, state(7.0))
    manifest = checkpoint.newest(tmp_path, pytest.fail)
    assert float(checkpoint.load(manifest, OneLearner())["algorithm"]["model"]["w"][0]) == 7.0


def truncate(folder: Path) -> None:
    file = folder / "learner-000.pt"
    os.truncate(file, file.stat().st_size // 2)


def flip(folder: Path) -> None:
    content = bytearray((folder / "learner-000.pt").read_bytes())
    content[len(content) // 2] ^= 1
    (folder / "learner-000.pt").write_bytes(content)


def lose_a_file(folder: Path) -> None:
    (folder / "learner-000.pt").unlink()


def lose_the_manifest(folder: Path) -> None:
    (folder / "manifest.json").unlink()


def forget_a_learner(folder: Path) -> None:
    about = json.loads((folder / "manifest.json").read_text())
    (folder / "manifest.json").write_text(json.dumps(about | {"learners": 2}))


def scribble(folder: Path) -> None:
    (folder / "manifest.json").write_text("[1, 2")


DAMAGE = {
    truncate: r"learner-000.pt has \d+ bytes and not \d+",
    flip: "wrong SHA-256",
    lose_a_file: "learner-000.pt: No such file",
    lose_the_manifest: "manifest.json cannot be read",
    forget_a_learner: "does not name the files of 2 ranks",
    scribble: "manifest.json cannot be read",
}


@pytest.mark.parametrize("damage", DAMAGE, ids=lambda damage: damage.__name__)
def test_a_damaged_checkpoint_is_passed_over_with_a_line(tmp_path, damage):
    save_steps(tmp_path, 1, 2)
    damage(tmp_path / "step-00000002")
    said: list[str] = []
    assert checkpoint.newest(tmp_path, said.append).step == 1
    assert len(said) == 1
    assert "step-00000002 is damaged and skipped" in said[0] and re.search(DAMAGE[damage], said[0])
    damage(tmp_path / "step-00000001")
    with pytest.raises(DataError, match=r"no checkpoint in .* is intact"):
        checkpoint.newest(tmp_path, said.append)


def test_a_read_error_does_not_set_a_run_back_to_an_older_checkpoint(tmp_path, monkeypatch):
    def fail(_path):
        raise OSError(errno.EIO, "Input/output error")

    save_steps(tmp_path, 1, 2)
    monkeypatch.setattr("horovod_dpsgd.training.storage.checkpoints.manifest.sha256", fail)
    with pytest.raises(DataError, match=r"step-00000002.*cannot be read"):
        checkpoint.newest(tmp_path, pytest.fail)


def test_damaged_checkpoints_beyond_do_not_count_among_those_kept(tmp_path):
    save_steps(tmp_path, 1, 2, 3)
    truncate(tmp_path / "step-00000003")
    (tmp_path / "step-00000001-best").mkdir()  # a folder that the user made
    assert checkpoint.newest(tmp_path, [].append).step == 2
    assert save_steps(tmp_path, 2, keep=1) == ["step-00000001-best", "step-00000002", "step-00000003"]
    assert checkpoint.newest(tmp_path, [].append).step == 2
    save_steps(tmp_path, 3, keep=1)
    assert checkpoint.newest(tmp_path, pytest.fail).step == 3, "the damaged checkpoint must be replaced"


def test_without_checkpoints_there_is_none(tmp_path):
    assert checkpoint.newest(tmp_path / "none", pytest.fail) is None


def test_what_a_killed_run_left_half_written_is_no_checkpoint_and_goes_away(tmp_path):
    save_steps(tmp_path, 1)
    half = tmp_path / ".step-00000002.partial"
    half.mkdir()
    (half / "learner-000.pt").write_bytes(b"half")
    assert checkpoint.newest(tmp_path, pytest.fail).step == 1
    assert save_steps(tmp_path, 3) == ["step-00000001", "step-00000003"]


def test_a_full_disk_is_said_and_leaves_the_last_checkpoint(tmp_path, monkeypatch):
    save_steps(tmp_path, 1)
    monkeypatch.setattr(os, "fsync", lambda _: (_ for _ in ()).throw(OSError(28, "No space left on device")))
    with pytest.raises(CheckpointError, match=r"cannot write .*learner-000.pt .*No space left on device"):
        save_step(tmp_path, 2, state(2))
    assert checkpoint.newest(tmp_path, pytest.fail).step == 1


def saved_by_learners(folder: Path, states: list[dict]) -> Manifest:
    files = {}
    for rank, each in enumerate(states):
        path = folder / file_name(rank)
        torch.save(each, path)
        files[path.name] = (path.stat().st_size, checkpoint.sha256(path))
    (folder / "manifest.json").write_text(json.dumps({"step": 9, "learners": len(states), "files": files}))
    return Manifest.read(folder)


@pytest.mark.parametrize(("place", "step"), [("checkpoints", 2), ("checkpoints/step-00000001", 1)])
def test_export_takes_a_folder_inside_of_a_run(tmp_path, monkeypatch, place, step):
    for saved in (1, 2):
        model = {"w": torch.tensor(float(saved))}
        save_step(tmp_path / "checkpoints", saved, {"algorithm": {"model": model}})
    monkeypatch.setattr(sys, "argv", ["export", str(tmp_path / place), str(tmp_path / "model.pt")])
    export.main()
    assert torch.load(tmp_path / "model.pt") == {"w": step}


def test_export_ignores_a_file_of_the_user_that_is_named_like_a_checkpoint(tmp_path, monkeypatch):
    (folder := folder_of(tmp_path / "checkpoints", 9)).mkdir(parents=True)
    saved_by_learners(folder, [{"algorithm": {"model": {"w": torch.ones(1)}}}])
    torch.save({"w": torch.zeros(1)}, tmp_path / "checkpoint-5.pt")
    monkeypatch.setattr(sys, "argv", ["export", str(tmp_path), str(tmp_path / "model.pt")])
    export.main()
    assert torch.load(tmp_path / "model.pt")["w"].item() == 1


def test_the_mean_of_a_checkpoint_is_that_of_weights_and_moments(tmp_path):
    states = []
    for number in (1.0, 4.0, 10.0):
        moments = {0: {"step": torch.tensor(9.0), "exp_avg": torch.tensor([number, -number])}}
        model = {
            "w": torch.tensor([number]),
            "mask": torch.tensor([-torch.inf, number]),
            "seen": torch.tensor(9),
            "half": torch.tensor([number], dtype=torch.float16),
        }
        algorithm = {
            "algorithm": "dpsgd",
            "step": 9,
            "model": model,
            "optimizer": {"state": moments, "param_groups": []},
        }
        states.append({"algorithm": algorithm, "random": {"python": ()}, "seconds": 2.0})
    manifest = saved_by_learners(tmp_path, states)
    mean = checkpoint.load_mean(Found(manifest), OneLearner())
    assert mean.keys() == {"algorithm", "seconds"}
    assert mean["algorithm"]["model"]["w"].item() == pytest.approx(5.0)
    assert torch.equal(checkpoint.mean_model(manifest)["w"], mean["algorithm"]["model"]["w"])
    assert mean["algorithm"]["model"]["mask"].tolist() == [-torch.inf, pytest.approx(5.0)]
    assert mean["algorithm"]["model"]["half"].dtype == torch.float16
    assert (mean["algorithm"]["model"]["seen"].item(), mean["algorithm"]["step"]) == (9, 9)
    torch.testing.assert_close(mean["algorithm"]["optimizer"]["state"][0]["exp_avg"], torch.tensor([5.0, -5.0]))

    from safetensors.torch import load_file

    exported = checkpoint.mean_model(manifest)
    for name, read in (("m.safetensors", load_file), ("m.pt", torch.load)):
        save(exported, tmp_path / name)
        for key, value in read(tmp_path / name).items():
            assert torch.equal(value, exported[key])
    with pytest.raises(UserError, match="the suffix"):
        save(exported, tmp_path / "m.h5")
    for name in ("m.pt", "m.safetensors"):
        with pytest.raises(UserError, match="cannot write"):
            save(exported, tmp_path / "no/such/folder" / name)


def test_learners_without_state_for_a_parameter_take_no_part_in_its_mean(tmp_path):
    """Under AD-PSGD a slow learner may not have taken a step yet."""
    one, two = {"state": {}, "a": None}, {"state": {0: torch.tensor([2.0])}, "a": torch.tensor([3.0])}
    for first, second in ((one, two), (two, one)):
        assert checkpoint.load_mean(Found(saved_by_learners(tmp_path, [first, second])), OneLearner()) == two


class RunsCode:
    """An object that creates a folder when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def test_no_code_out_of_a_checkpoint_is_run(tmp_path):
    manifest = saved_by_learners(tmp_path, [state(1) | {"random": RunsCode(tmp_path / "ran")}])
    for read in (checkpoint.mean_model, lambda given: checkpoint.load(given, OneLearner())):
        with pytest.raises(DataError, match=r"learner-000.pt is not loaded: it asks for posix.mkdir"):
            read(manifest)
    assert not (tmp_path / "ran").exists()


def test_a_random_state_that_was_saved_as_an_array_is_restored(tmp_path):
    """Older checkpoints contain NumPy's random state as an array."""
    before = np.random.get_state()
    numpys = {"random": {"python": random.getstate(), "numpy": before, "torch": torch.get_rng_state(), "cuda": None}}
    manifest = saved_by_learners(tmp_path, [state(1) | numpys])
    (tmp_path / "now").mkdir()
    save_steps(tmp_path / "now", 1)
    for saved in (manifest, checkpoint.newest(tmp_path / "now", pytest.fail)):
        np.random.set_state(before)
        drawn = np.random.rand(4)
        checkpoint.load(saved, OneLearner())
        assert (np.random.rand(4) == drawn).all()
        np.random.set_state(before)


# Real jobs

KINDS = {
    "ssgd": ["--algo", "ssgd"],
    "ssgd-star": ["--algo", "ssgd-star", "--noise-std", 0.02],
    "dpsgd": ["--algo", "dpsgd", "--topology", "matching"],
    "dpsgd-compressed": ["--algo", "dpsgd", "--topology", "ring", "--set", "compression=bfloat16"],
}


def weights(folder: Path, step: int, rank: int) -> dict:
    manifest = Manifest.read(folder_of(folder / "checkpoints", step))
    return checkpoint.read(manifest, rank)["algorithm"]["model"]


def assert_equal(one: Path, other: Path, step: int, learners: int) -> None:
    for rank in range(learners):
        for (name, first), second in zip(
            weights(one, step, rank).items(), weights(other, step, rank).values(), strict=True
        ):
            assert torch.equal(first, second), f"learner {rank}, {name}"


@pytest.mark.mpi
@pytest.mark.parametrize("kind", [slow(kind) if kind in ("dpsgd-compressed", "ssgd") else kind for kind in KINDS])
def test_a_run_killed_at_a_random_step_goes_on_bit_for_bit(mpirun, tmp_path, kind):
    step, rank = random.randrange(9, 30), random.randrange(2)
    print(f"learner {rank} is killed in step {step}")
    run = [*KINDS[kind], *SHORT, "--checkpoint-every", 8, "--max-steps", 30]
    mpirun(2, TRAIN, *run, "--output", tmp_path / "whole")
    fault = {"FAULT": f"kill-forward:{rank}:{step}"}
    killed = mpirun(2, FAULTY, *run, "--output", tmp_path / "parts", status=None, env=fault)
    assert killed.returncode != 0
    assert not (tmp_path / "parts/result.json").exists()
    resumed = mpirun(2, TRAIN, "--output", tmp_path / "parts", "--resume", "auto")
    assert f"resuming after step {step // 8 * 8}" in resumed.stdout + resumed.stderr
    assert_equal(tmp_path / "whole", tmp_path / "parts", 30, 2)
    whole, parts = (json.loads((tmp_path / run / "result.json").read_text()) for run in ("whole", "parts"))
    assert whole["heldout"] == parts["heldout"]
    lines = (tmp_path / "parts/metrics.jsonl").read_text().splitlines()
    logged = [line["step"] for line in map(json.loads, lines) if "train_loss" in line]
    assert logged == sorted(set(logged)), "each step must be logged once"


@pytest.mark.mpi
def test_resume_passes_over_a_damaged_checkpoint(mpirun, tmp_path):
    run = [*KINDS["dpsgd"], *SHORT, "--checkpoint-every", 8]
    mpirun(2, TRAIN, *run, "--max-steps", 20, "--output", tmp_path / "whole")
    mpirun(2, TRAIN, *run, "--max-steps", 16, "--output", tmp_path / "parts")
    truncate(tmp_path / "parts/checkpoints/step-00000016")
    resumed = mpirun(2, TRAIN, "--max-steps", 20, "--output", tmp_path / "parts", "--resume")
    assert "step-00000016 is damaged and skipped" in resumed.stderr
    assert "resuming after step 8" in resumed.stdout + resumed.stderr
    assert_equal(tmp_path / "whole", tmp_path / "parts", 20, 2)


@pytest.mark.mpi
@pytest.mark.parametrize("launcher", ["mpirun", slow("torchrun")])
def test_hosts_need_no_shared_folder(request, launcher, tmp_path):
    request.getfixturevalue(launcher)(4, find_program("separate_disks.py"), tmp_path)


@pytest.mark.mpi
def test_resume_auto_starts_what_is_not_there_and_does_nothing_when_all_is_done(mpirun, tmp_path):
    run = [*KINDS["dpsgd"], *SHORT, "--max-steps", 4, "--output", tmp_path, "--resume", "auto"]
    assert "starting at step 0" in mpirun(2, TRAIN, *run).stdout
    assert "has already ended" in mpirun(2, TRAIN, *run).stdout


@pytest.mark.mpi
def test_a_run_may_end_without_a_checkpoint_and_is_not_repeated(mpirun, tmp_path):
    options = "--synthetic", "--max-steps=3", "--set=checkpoint_at_end=false"
    run = [TRAIN, *options, "--resume=auto", "--output", tmp_path]
    mpirun(1, *run)
    assert not folders(tmp_path / "checkpoints")
    assert '"train_loss"' in (tmp_path / "metrics.jsonl").read_text()
    assert "has already ended" in mpirun(1, *run).stdout


@pytest.mark.mpi
def test_a_run_goes_on_neither_with_fewer_steps_nor_with_other_data(mpirun, tmp_path):
    run = [TRAIN, *SHORT, "--output", tmp_path, "--resume", "auto", "--max-steps"]
    mpirun(1, *run, 4)
    (tmp_path / "result.json").unlink()  # as after an interruption of a longer run
    assert "is beyond the 2 steps" in mpirun(1, *run, 2, status=2).stderr
    manifest = tmp_path / "checkpoints/step-00000004/manifest.json"
    manifest.write_text(manifest.read_text().replace('"samples": 60000', '"samples": 50000'))
    assert "was trained on other data: {'samples': 50000" in mpirun(1, *run, 8, status=2).stderr


OTHER_MODEL = """
from pathlib import Path
from torch import nn
from benchmarks.cv.mnist_task import MnistTask
from horovod_dpsgd.training import main

class Wrapped(MnistTask):
    def make_model(self):
        return nn.Sequential(super().make_model())

main("", {"mnist": Wrapped}, Path("benchmarks/cv/recipes"), "mnist")
"""


@pytest.mark.mpi
def test_a_run_does_not_go_on_with_another_model(mpirun, tmp_path):
    """A changed recipe is refused before. This is for changed code."""
    run = [*KINDS["dpsgd"], *SHORT, "--output", tmp_path, "--resume", "auto", "--max-steps"]
    mpirun(2, TRAIN, *run, 4)
    errors = mpirun(2, "-c", OTHER_MODEL, *run, 8, status=2).stderr
    assert errors.count("the checkpoint is of another model: ") == 1, errors
    assert "Traceback" not in errors


@pytest.mark.mpi
def test_minutes_between_checkpoints_are_kept_to(mpirun, tmp_path):
    run = [*KINDS["dpsgd"], *SHORT, "--checkpoint-every", 0, "--checkpoint-minutes", 1e-4, "--keep", 0]
    mpirun(2, TRAIN, *run, "--max-steps", 60, "--output", tmp_path)
    steps = sorted(int(path.name[5:]) for path in (tmp_path / "checkpoints").iterdir())
    assert steps[-1] == 60 and len(steps) > 3, steps
    assert min(later - earlier for earlier, later in pairwise(steps[:-1])) > 1, "each interval must save one checkpoint"


@pytest.mark.mpi
def test_another_number_of_learners_goes_on_from_the_mean(mpirun, tmp_path):
    """One learner resumes a run of three. Its first step is plain SGD on the whole batch, from their mean weights."""
    run = [*KINDS["dpsgd"], *SHORT, "--lr", 0.2, "--checkpoint-every", 8, "--output", tmp_path]
    mpirun(3, TRAIN, *run, "--max-steps", 8)
    assert "the same mean" in mpirun(2, find_program("mean_in_parts.py"), tmp_path / "checkpoints/step-00000008").stdout
    refused = mpirun(1, TRAIN, "--max-steps", 9, "--output", tmp_path, "--resume", status=2)
    assert "saved by 3 ranks, but this job has 1: --resume-average" in refused.stderr
    alone = mpirun(1, TRAIN, "--max-steps", 9, "--output", tmp_path, "--resume", "--resume-average")
    assert "resuming after step 8, from the mean model of 3 ranks" in alone.stdout + alone.stderr

    sys.path.insert(0, str(REPOSITORY))
    from benchmarks.cv.mnist_task import MnistTask
    from horovod_dpsgd.training.config import recipe_file
    from horovod_dpsgd.training.task import Part, Sampler

    recipe = recipe_file.load(str(tmp_path / "config.yaml"), tmp_path, {})
    task = MnistTask(recipe)
    model = task.make_model()
    model.load_state_dict(checkpoint.mean_model(Manifest.read(tmp_path / "checkpoints/step-00000008")))
    indices = Sampler(task.samples, 300, 1, recipe.seed).indices(Part(8, 0))
    task.loss(model, next(iter(task.train_batches([indices])))).backward()
    with torch.no_grad():
        for p in model.parameters():
            p -= 0.2 * p.grad
    for name, value in weights(tmp_path, 9, 0).items():
        torch.testing.assert_close(value, model.state_dict()[name], rtol=1e-5, atol=1e-6)


@pytest.mark.mpi
@pytest.mark.parametrize("algo", ["dpsgd", slow("ssgd"), "adpsgd"])
def test_signals_save_and_end_a_run_that_goes_on_as_if_nothing_had_been(loaded_python, tmp_path, algo):
    """SIGUSR1 saves a checkpoint; SIGUSR2 saves one and ends the run.

    The signals go to mpirun, which forwards them to the learners. horovodrun replaces itself by mpirun.
    """
    if "Open MPI" not in mpi_library() and "open-mpi" not in mpi_library():
        pytest.skip(f"{mpi_library()}: mpirun dies of SIGUSR2")
    run = ["--algo", algo, *map(str, SHORT), "--checkpoint-every", "0", "--slow-learner", "1:20"]
    launcher = ["horovodrun", "-np", "2", "-H", "localhost:2"] if algo == "ssgd" else mpi.mpirun(2)
    job = start([*launcher, loaded_python], *run, "--max-steps", "100000", "--output", tmp_path / "parts")
    metrics = tmp_path / "parts/metrics.jsonl"
    wait_for(lambda: metrics.exists() and metrics.read_text())
    job.send_signal(signal.SIGUSR1)
    wait_for(lambda: list(tmp_path.glob("parts/checkpoints/step-*")))
    assert job.poll() is None
    job.send_signal(signal.SIGUSR2)
    out, err = job.communicate(timeout=HUNG)
    assert job.returncode == 143, out + err
    step = int(re.search(r"interrupted by SIGUSR2 after step (\d+) of 100000", out)[1])
    interrupted = runs.load(tmp_path / "parts", may_be_interrupted=True).result
    assert interrupted.items() >= {"step": step, "by": "SIGUSR2", "ended": "interrupted", "learners": 2}.items()
    assert not (tmp_path / "parts/result.json").exists()
    assert checkpoint.newest(tmp_path / "parts/checkpoints", pytest.fail).step == step
    launcher = [*mpi.mpirun(2), loaded_python]
    ended = start(launcher, *run, "--max-steps", str(step + 6), "--output", tmp_path / "parts", "--resume")
    out, err = ended.communicate(timeout=HUNG)
    assert ended.returncode == 0, out + err
    assert not (tmp_path / "parts/interrupted.json").exists()
    assert json.loads((tmp_path / "parts/result.json").read_text())["ended"] == "completed"
    if algo != "adpsgd":  # its runs cannot be repeated bit for bit
        whole = start(launcher, *run, "--max-steps", str(step + 6), "--output", tmp_path / "whole")
        out, err = whole.communicate(timeout=HUNG)
        assert whole.returncode == 0, out + err
        assert_equal(tmp_path / "whole", tmp_path / "parts", step + 6, 2)


def start(launcher: list[str], *words: object) -> subprocess.Popen:
    command = [*launcher, str(TRAIN), *map(str, words)]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment(), cwd=REPOSITORY
    )


def wait_for(condition, seconds: float = HUNG) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "the condition is still not met"
        time.sleep(0.05)


@pytest.mark.parametrize(
    ("members", "fits_whole", "fits_sharded"),
    [
        ([[0, 1], [2, 3]], True, True),
        ([[0], [1], [2], [3]], True, False),
        ([[0, 2], [1, 3]], False, False),
        ([[0, 3], [2, 1]], False, False),
        ([[0, 1]], False, False),
    ],
)
def test_ranks_resume_from_their_own_states_unless_learners_are_mixed(tmp_path, members, fits_whole, fits_sharded):
    for is_sharded, expected in [(False, fits_whole), (True, fits_sharded)]:
        saved = Manifest(tmp_path, 1, 4, {}, {}, members=[[0, 1], [2, 3]], is_sharded=is_sharded)
        assert saved.fits(members) == expected


RENORMED = """
from torch import nn
def Net():
    class Renormed(nn.Embedding):
        def forward(self, images):
            return super().forward((1000 * images.flatten(1).sum(1)).long() % 100)
    return Renormed(100, 10, max_norm=1)
"""


@pytest.mark.mpi
def test_a_learner_whose_forward_pass_changes_the_weights_of_its_ranks_resumes_exactly(mpirun, tmp_path):
    (tmp_path / "net.py").write_text(RENORMED)
    options = f"--synthetic --batch-size 8 --set model={tmp_path}/net.py:Net"
    options += " --set ranks_per_learner=2 --set local_steps=4"
    command = [REPOSITORY / "benchmarks/cv/train.py", *options.split(), "--max-steps", 3, "--output", tmp_path / "run"]
    result = tmp_path / "run/result.json"
    mpirun(2, *command, "--checkpoint-every", 2)
    whole = json.loads(result.read_text())
    result.unlink()
    shutil.rmtree(tmp_path / "run/checkpoints/step-00000003")
    done = mpirun(2, *command, "--resume")
    assert "resuming after step 2" in done.stdout + done.stderr
    assert json.loads(result.read_text())["heldout"] == whole["heldout"]
