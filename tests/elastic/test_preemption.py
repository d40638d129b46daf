"""Trainer and accelerate train and save in an elastic job what they would without faults, whenever learners die."""

import json
import random
import re
from collections import Counter
from itertools import accumulate

import pytest
from conftest import HUNG, find_program, run, slow
from safetensors.torch import load_file

pytest.importorskip("transformers")
pytestmark = pytest.mark.mpi

# The weight before each step of two learners, and at the end. The evaluation is best at step 12
WEIGHTS = [0, *accumulate(0.2 * (1 - step / 24) for step in range(24))]


def train(python, name, folder, learners=2, status=0, **settings):
    """Returns the weight of the saved model, the noted steps, and the messages."""
    words = ["--learners", learners, "--max-restarts", 0, find_program("preempted_frameworks.py"), name, folder]
    (folder / "steps").write_text("")
    done = run([python, "-m", "horovod_dpsgd.elastic", *map(str, words), json.dumps(settings)], HUNG, status)
    steps = [json.loads(line) for line in (folder / "steps").read_text().splitlines()]
    return None if status else load_file(folder / "model.safetensors")["weight"].item(), steps, done.stderr


@pytest.mark.parametrize(
    ("name", "numbered"), [slow("accelerate", False), ("accelerate", True), ("transformers", False)]
)
def test_deaths_in_saving_change_neither_training_nor_result(loaded_python, tmp_path, soak, name, numbered):
    for seed in range(10 if soak else 1):
        (folder := tmp_path / str(seed)).mkdir()
        chance = random.Random(f"{name} {numbered} {seed}")
        deaths = [chance.randint(1, 16) for _ in range(4 if soak else 2)]
        weight, steps, _ = train(loaded_python, name, folder, deaths=deaths, numbered=numbered)
        assert len(list(folder.glob("death-*"))) >= 2, "one learner has taken over, and then all have resumed"
        assert {step for step, _, _ in steps} == set(range(24)), deaths
        assert [weight for _, weight, _ in steps] == pytest.approx([WEIGHTS[step] for step, _, _ in steps], abs=1e-5)
        assert weight == pytest.approx(WEIGHTS[12 if name == "transformers" else 24], abs=1e-5), deaths
        kept = {path.name: load_file(path / "model.safetensors")["weight"] for path in folder.glob("run/**/*[-_]*/")}
        if name == "transformers":
            expected = {"checkpoint-12": WEIGHTS[12]}
        else:
            expected = {f"step_{step:03d}": WEIGHTS[step] for step in range(3, 25, 3)}
        assert {name: weight.item() for name, weight in kept.items()} == pytest.approx(
            {"checkpoint_7": WEIGHTS[24]} if numbered else expected, abs=1e-5
        )


@pytest.mark.parametrize(
    ("name", "numbered"), [slow("accelerate", False), ("accelerate", True), ("transformers", False)]
)
def test_fewer_places_train_the_remaining_epochs(loaded_python, tmp_path, name, numbered):
    if name == "transformers":
        pytest.importorskip("transformers.trainer_jit_checkpoint")
    _, before, _ = train(loaded_python, name, tmp_path, status=2, stop=9, numbered=numbered)
    assert max(path.stat().st_size for path in tmp_path.glob("run/**/optimizer.*")) < 40_000, "the base has 400 kB"
    weight, after, _ = train(loaded_python, name, tmp_path, learners=1, numbered=numbered)
    assert [step for step, _, _ in after] == list(range(9, 9 + 30)), "two and a half epochs of 12 steps"
    seen = Counter(index for step, _, batch in [*(each for each in before if each[0] < 9), *after] for index in batch)
    assert seen == dict.fromkeys(range(48), 4)
    assert weight == pytest.approx(WEIGHTS[9] + sum(0.2 * (1 - batches / 48) for batches in range(18, 48)), abs=1e-5)
    if name == "transformers":
        assert train(loaded_python, name, tmp_path, learners=1)[:2] == (weight, []), "a run that has ended"


@pytest.mark.parametrize(
    ("name", "disks", "is_elastic"),
    [
        *[("accelerate", "shared", True), ("transformers", "own", True), ("signal", "shared", True)],
        ("transformers", "shared", False),
        *[slow("accelerate", "own", True), slow("transformers", "shared", True), slow("accelerate", "shared", False)],
    ],
)
def test_local_checkpoints_resume_each_learner_without_a_mean(
    loaded_python, torchrun, tmp_path, name, disks, is_elastic
):
    def weights():
        script = [str(find_program("local_frameworks.py")), name, str(tmp_path), disks, "10"]
        words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=0", *script]
        done = run(words, HUNG, 2) if is_elastic else torchrun(2, *script, status=1)
        assert "a mean was taken" not in done.stderr
        return {(int(at), int(k)): float(w) for at, k, w in re.findall(r"weight (\d+) (\d) (\S+)", done.stdout)}

    before, folders = weights(), [path.parent for path in tmp_path.rglob("optimizer.*")]
    after = weights()
    step = min(after)[0]
    if name == "signal":  # each saves when it hears of it
        assert all(after[step, k] in [before[at, k] for at in range(5, step + 1)] for k in range(2))
        return
    assert step == 9 and after.items() <= before.items() and len(folders) == (2 if disks == "own" else 1)
    run([loaded_python, "-m", "horovod_dpsgd.export", *map(str, folders), str(tmp_path / "mean.safetensors")], HUNG, 0)
    assert load_file(tmp_path / "mean.safetensors")["weight"] == 9 * 1.5
