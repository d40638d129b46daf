"""The training programs as elastic jobs on one host. two_hosts/lost_host.py has several."""

import socket
import subprocess
from functools import partial

import numpy as np
import pytest
import torch
from conftest import HUNG, REPOSITORY, environment, error_line, find_program, run, slow
from support import images

from benchmarks.paper.landscape.solutions import open_runs
from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.report import runs
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.data_record import DataRecord
from horovod_dpsgd.training.storage.export import saved_model

pytestmark = pytest.mark.mpi
TRAIN = REPOSITORY / "benchmarks/cv/train.py"
SHORT = ["--synthetic", "--batch-size=48", "--max-steps=20", "--eval-every=10", "--log-every=5", "--topology=matching"]


@pytest.fixture
def elastic(loaded_python):
    def start(options, *words, status=0):
        launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--max-restarts=0", *options.split()]
        return run([*launcher, *map(str, words)], HUNG, status)

    return start


def exported(python, folder):
    run([python, "-m", "horovod_dpsgd.export", str(folder), str(folder / "model.pt")], HUNG, 0)
    return torch.load(folder / "model.pt")


@pytest.mark.parametrize("ranks", [slow(1), 2])
def test_without_faults_the_model_is_that_of_a_fixed_group(elastic, torchrun, loaded_python, learners, tmp_path, ranks):
    keys = ("accumulate=2", "clip_norm=0.3", "momentum=0.5", f"ranks_per_learner={ranks}")
    words = [TRAIN, *SHORT, "--warmup=5", *(f"--set={key}" for key in keys), "--output"]
    torchrun(2 * ranks, *words, tmp_path / "fixed")
    done = elastic(f"--learners=2 --ranks-per-learner={ranks}", *words, tmp_path / "elastic")
    assert done.stdout.count("held-out loss") == 2 and "the script" not in done.stderr
    fixed, ours = (runs.load(tmp_path / name) for name in ("fixed", "elastic"))
    assert ours.result.keys() == fixed.result.keys()
    whole = {"learners": 2, "ranks_per_learner": ranks, "samples": 20 * 48, "missing": []}
    assert all(each.result.items() >= whole.items() for each in (fixed, ours))
    assert (ours.result["epochs"], ours.result["hosts"]) == (fixed.result["epochs"], fixed.result["hosts"])
    assert [(line["step"], *line) for line in ours.metrics] == [(line["step"], *line) for line in fixed.metrics]
    own_errors = [each.result["heldout_by_learner"]["error_percent"] for each in (ours, fixed)]
    assert own_errors[0] == pytest.approx(own_errors[1], abs=0.05)
    assert ours.curve("heldout_loss")[1] == pytest.approx(fixed.curve("heldout_loss")[1], rel=1e-5)
    torch.testing.assert_close(exported(loaded_python, ours.folder), exported(loaded_python, fixed.folder))
    landscape = open_runs([fixed.folder, ours.folder], 100, None, None, learners)
    torch.testing.assert_close(*(landscape.state(run.newest) for run in landscape.runs))
    assert [run.learners for run in landscape.runs] == [2 * ranks] * 2


def test_the_survivors_evaluate_a_dead_learners_shard_and_continue_its_log(elastic, tmp_path):
    elastic("--learners=3", TRAIN, *SHORT, "--output", tmp_path / "calm")
    program = find_program("train_dies_in_evaluation.py")
    done = elastic("--learners=3", program, *SHORT, "--output", tmp_path / "hit", status=7)
    calm, hit = (runs.load(tmp_path / name) for name in ("calm", "hit"))
    assert hit.curve("heldout_loss")[1][0] == pytest.approx(calm.curve("heldout_loss")[1][0], rel=1e-9)
    assert [line["step"] for line in hit.metrics] == [5, 10, 10, 15, 20, 20]
    assert saved_model.load([hit.folder], best=True).step == hit.result["best"]["step"]
    assert [error is None for error in hit.result["heldout_by_learner"]["error_percent"]] == [True, False, False]
    assert hit.result["samples"] == 10 * 48 + 10 * 32
    assert hit.result["epochs"] == hit.curve("epoch")[1][-1] == pytest.approx(calm.result["epochs"] * 5 / 6)
    (absence,) = hit.result["missing"]
    assert absence.items() >= {"learner": 0, "host": socket.gethostname(), "steps": 10}.items()
    assert 0 < absence["seconds"] < hit.result["wall_seconds"]
    for text in done.stdout.splitlines()[-1], hit.note:
        assert "800 samples" in text and "3 learners of 1 rank" in text and "was missing for 10 of 20 steps" in text


def test_a_learner_that_never_came_is_not_counted_also_after_a_resume(elastic, tmp_path):
    for more in [], ["--resume", "--max-steps=30", "--set=compression=16"]:
        elastic(f"--learners=1 --places=2 --meet={free_address()}", TRAIN, *SHORT, *more, "--output", tmp_path)
    result = runs.load(tmp_path).result
    assert (result["learners"], result["samples"], result["missing"][0]["steps"]) == (1, 30 * 24, 30)
    assert "learner 1 never came" in runs.load(tmp_path).note


def test_a_changed_base_of_lora_is_refused(elastic, tmp_path):
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("peft")
    config = transformers.GPT2Config(vocab_size=300, n_positions=8, n_embd=16, n_layer=1, n_head=2)
    changes = [f"model=hf:{tmp_path}/gpt2", "model_options={pretrained: true, lora_rank: 2}"]
    changes += ["data_options={block_size: 8, vocabulary: 300, tokenizer: null}"]
    words = [REPOSITORY / "benchmarks/nlp/train.py", "--recipe=fine-tune-gpt2", "--synthetic", "--max-steps=2"]
    words += ["--resume=auto", f"--output={tmp_path}/run", *(f"--set={change}" for change in changes)]
    for status in 0, 2:  # each base has other random weights
        transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "gpt2")
        done = elastic("--learners=1", *words, status=status)
    assert "another base model" in done.stderr


def train_on(python, top, disks, *options):
    """Train with one host on each of two disks, and return their runs."""
    words = [python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
    words += [f"--meet={free_address()}", TRAIN, "--resume=auto", *options]
    hosts = [subprocess.Popen([*words, "--output", top / disk], env=environment()) for disk in disks]
    assert [host.wait(HUNG) for host in hosts] == [0, 0]
    return [runs.load(top / disk) for disk in disks]


def test_every_disk_gets_the_whole_run_and_an_empty_one_resumes_from_the_other(loaded_python, tmp_path):
    train = partial(train_on, loaded_python, tmp_path)
    before = train("ab", *SHORT, "--algo=adpsgd")
    assert train("ab") == before  # a run that has ended stays as it is
    old, new = train("bc", "--max-steps=30")
    assert (old.folder / "config.yaml").read_text() == (new.folder / "config.yaml").read_text()
    assert list(old.curve("heldout_loss")[0]) == [10, 20, 30] and new.heldout_loss == old.heldout_loss
    assert new.curve("heldout_loss")[1][0] == before[0].curve("heldout_loss")[1][0]
    torch.testing.assert_close(exported(loaded_python, old.folder), exported(loaded_python, new.folder))


def test_a_run_that_has_ended_goes_back_on_every_disk(loaded_python, tmp_path):
    train_on(loaded_python, tmp_path, "ab", *SHORT, "--checkpoint-every=10")
    first, second = train_on(loaded_python, tmp_path, "ab", "--resume-step=10")
    for folder in first.folder, second.folder:
        assert [torch.load(path)["step"] for path in folder.glob("checkpoints/abandoned-1/*.pt")] == [20]
        assert sorted(path.name for path in folder.glob("result*.json")) == ["result-step-00000020.json", "result.json"]
        newest = torch.load(max(folder.glob("checkpoints/*.pt")))
        assert (newest["step"], *newest["optimizer"]["decentralized"]["progress"]["rewinds"]) == (20, 10)
    assert list(first.curve("heldout_loss")[0]) == [10, 20] and second.heldout_loss == first.heldout_loss


@pytest.mark.slow
def test_an_empty_disk_takes_the_jobs_samples_although_its_copy_has_grown(loaded_python, tmp_path):
    def add_images(levels):
        for level in levels:
            images.write(tmp_path / f"data/{level % 2}/{level}.png", np.full((8, 8), level, np.uint8))

    def train(disks, steps):
        words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
        words += [f"--meet={free_address()}", TRAIN, "--resume=auto", f"--max-steps={steps}", "--recipe=imagenet"]
        words += ["--set=task=folder", "--set=model=mlp", "--set=data_options={image_size: 8, workers: 0}"]
        words += ["--batch-size=8", "--lr=0.01", "--warmup=0", f"--data-dir={tmp_path}/data"]
        hosts = [subprocess.Popen([*words, "--output", tmp_path / disk], env=environment()) for disk in disks]
        assert [host.wait(HUNG) for host in hosts] == [0, 0]

    add_images(range(40))
    train("ab", 4)
    add_images(range(40, 100))
    train("cb", 8)
    assert len({DataRecord.load(tmp_path / disk).checksum() for disk in "abc"}) == 1
    assert runs.load(tmp_path / "c").result["data_fingerprint"]["samples"] == 36


def test_a_refused_host_leaves_no_recipe_behind(loaded_python, tmp_path):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
    words += [f"--meet={free_address()}", "--job=one"]
    start = partial(subprocess.Popen, env=environment())
    first = start([*words, "--first-place=0", TRAIN, *SHORT, "--output", tmp_path / "a"])
    refused = start([*words, "--first-place=1", TRAIN, *SHORT, "--lr=0.123", "--output", tmp_path / "b"])
    assert [first.wait(HUNG), refused.wait(HUNG)] == [0, 2]
    assert (tmp_path / "a/config.yaml").exists() and not (tmp_path / "b/config.yaml").exists()
    assert (tmp_path / "b/export").exists()
    run_folder.claim(tmp_path / "b", False, "one")
    assert not (tmp_path / "b/export").exists()


def test_divergence_is_a_result(elastic, tmp_path):
    done = elastic("--learners=2", TRAIN, *SHORT, "--lr=1e30", "--output", tmp_path, status=4)
    assert "a new learner" not in done.stderr
    result = runs.load(tmp_path).result
    assert (result["ended"], result["steps"]) == ("diverged", 10)


@pytest.mark.parametrize("option", ["--algo=ssgd", "--diagnostics"])
def test_what_needs_a_fixed_group_is_refused(elastic, tmp_path, option):
    done = elastic("--learners=2", TRAIN, "--synthetic", option, "--output", tmp_path / "run", status=2)
    assert done.stderr.count("needs a fixed group") == 1 and not (tmp_path / "run").exists()


def test_a_folder_belongs_to_one_job(loaded_python, tmp_path):
    run_folder.claim(tmp_path, False, "ours")
    (tmp_path / "config.yaml").touch()
    code = f"from horovod_dpsgd.training.storage.run_folder import *; folder = Path({str(tmp_path)!r}); "
    code += "claim(folder, False, 'ours'); print('joined'); claim(folder, True, 'other')"
    done = run([loaded_python, "-c", code], HUNG, 1)
    assert "joined" in done.stdout and "another job is writing" in done.stderr
    assert "already holds a run" in error_line(RecipeError, run_folder.claim, tmp_path, False, "other")
    (tmp_path / "checkpoints/step-00000001").mkdir(parents=True)
    assert "under horovodrun" in error_line(RecipeError, run_folder.claim, tmp_path, True, "other")
    (tmp_path / "checkpoints/checkpoint-1.pt").touch()
    assert "under horovod-dpsgd elastic" in error_line(RecipeError, run_folder.claim, tmp_path, True)
