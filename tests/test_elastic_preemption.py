"""Trainer and accelerate train and save in an elastic job what they would without faults, whenever learners die."""

import json
import random
from collections import Counter
from itertools import accumulate

import pytest
from conftest import HUNG, PROGRAMS, run
from safetensors.torch import load_file

pytest.importorskip("transformers")
pytestmark = pytest.mark.mpi

# The weight before each step of two learners, and at the end. The evaluation is best at step 12
WEIGHTS = [0, *accumulate(0.2 * (1 - step / 24) for step in range(24))]


def train(python, name, folder, learners=2, status=0, **settings):
    """Returns the weight of the saved model, the noted steps, and the messages."""
    words = ["--learners", learners, "--max-restarts", 0, PROGRAMS / "preempted_frameworks.py", name, folder]
    (folder / "steps").write_text("")
    done = run([python, "-m", "horovod_dpsgd.elastic", *map(str, words), json.dumps(settings)], HUNG, status)
    steps = [json.loads(line) for line in (folder / "steps").read_text().splitlines()]
    return None if status else load_file(folder / "model.safetensors")["weight"].item(), steps, done.stderr


@pytest.mark.parametrize(("name", "numbered"), [("accelerate", False), ("accelerate", True), ("transformers", False)])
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


@pytest.mark.parametrize(("name", "numbered"), [("accelerate", False), ("accelerate", True), ("transformers", False)])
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
