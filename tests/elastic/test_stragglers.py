"""Elastic jobs with empty places and slow learners, and under frameworks."""

import json
from importlib.util import find_spec

import pytest
import torch
from conftest import HUNG, find_program, run, slow
from safetensors.torch import load_file

from horovod_dpsgd.elastic.__main__ import free_address

pytestmark = pytest.mark.mpi


def elastic(python, learners, places, script, *arguments, restarts=0, options=()):
    options = [*options, *f"--learners {learners} --places {places} --max-restarts {restarts}".split()]
    options += ["--meet", str(free_address())]
    words = map(str, [find_program(script) if isinstance(script, str) else script, *arguments])
    return run([python, "-m", "horovod_dpsgd.elastic", *options, *words], HUNG, 0)


def written(folder, *places):
    return [json.loads((folder / f"{place}.json").read_text()) for place in places]


def test_two_learners_in_many_places_average_in_every_step(loaded_python):
    done = elastic(loaded_python, 2, 64, "elastic_empty_places.py")
    assert done.stdout == "distance 0.500\n" * 2


def test_asynchronous_learners_follow_the_progress_of_all(loaded_python, tmp_path):
    elastic(loaded_python, 3, 4, "elastic_speeds.py", tmp_path)
    fast, slow = written(tmp_path, 0, 2)
    batches = [len((tmp_path / f"{place}.batches").read_text()) for place in range(3)]
    assert 4 * 151 <= sum(batches) < 4 * 151 + 100  # news of others' batches may come late
    assert 0 in fast["advances"] and max(slow["advances"]) > 1
    assert fast["epochs"] == slow["epochs"] == [[30, 1, 1], [60, 2, 1], [90, 3, 1], [120, 4, 1]]
    assert fast["mean"] == slow["mean"] == pytest.approx([1] * 8, abs=1e-3) and fast["distance"] < 1e-3
    saved = max((tmp_path / "checkpoint").iterdir())
    assert torch.load(saved)["model"]["weight"][0].tolist() == pytest.approx(fast["mean"], abs=1e-5)
    assert (fast["is_first"], slow["is_first"]) == (True, False)


def means_in(folder):
    return [json.loads(line) for line in (folder / "0.means").read_text().splitlines()]


def test_each_mean_holds_every_batch_once_and_a_straggler_skips_epochs(loaded_python, tmp_path):
    done = elastic(loaded_python, 3, 3, "elastic_counts.py", tmp_path, 24)
    means, learners = means_in(tmp_path), written(tmp_path, 0, 1, 2)
    assert [mean["what"] for mean in means].count("evaluation") == 6 and len(means) > 8
    for mean in means:
        assert mean["weights"] == pytest.approx(mean["tally"], abs=1e-3)
    assert means[-1]["weights"] == pytest.approx([learner["batches"] / 3 for learner in learners], abs=1e-3)
    assert set(range(3, 24, 4)) <= set(learners[2]["entered"]) and len(learners[2]["entered"]) < 24
    assert "is without" not in done.stderr


def test_a_long_partition_loses_no_batch_and_is_logged_as_are_mistakes_of_the_script(loaded_python, tmp_path):
    log = tmp_path / "events.jsonl"
    done = elastic(loaded_python, 2, 2, "elastic_partition.py", tmp_path, options=["--events", str(log)])
    learners = written(tmp_path, 0, 1)
    assert "learner 1 joins the job at step" in done.stderr
    assert learners[0]["mean"] == pytest.approx([learner["batches"] / 2 for learner in learners], abs=1e-3)
    assert done.stderr.count("they train on the same batches") == 1
    assert done.stderr.count("the learning rate is 1 on learner 0 and 0.5 on learner 1") == 1
    events = [json.loads(line) for line in log.read_text().splitlines()]
    assert all(event.keys() >= {"event", "time", "job", "host", "rank", "step"} for event in events)
    assert [event["event"] for event in events if event["rank"] == 1] == ["joined", "lost", "joined"]
    joined, lost, saved = (event for event in events if event["rank"] == 0)
    assert (joined["step"], lost["lost_rank"], saved["event"]) == (0, 1, "saved")
    assert torch.load(saved["path"])["step"] == saved["step"]


@pytest.mark.parametrize(
    ("name", "ranks"), [("accelerate", 1), ("transformers", 2), slow("accelerate", 2), slow("transformers", 1)]
)
def test_a_framework_survives_the_death_of_its_main_process(loaded_python, tmp_path, name, ranks):
    way = ["asynchronous"] if name == "transformers" else []
    if not find_spec(name):
        pytest.skip(f"{name} is not installed")
    options = ["--ranks-per-learner", str(ranks), "--events", str(tmp_path / "events.jsonl")]
    elastic(loaded_python, 2, 2, "elastic_frameworks.py", name, tmp_path, *way, restarts=1, options=options)
    everyone = written(tmp_path, *range(2 * ranks))
    new, old = everyone[::ranks]
    for learner in everyone:
        assert learner["weights"] == new["weights"] and learner["is_main"] == (learner is old)
        assert (learner["step"], learner["evaluated"]) == (60, 40) and learner["rate"] < 0.01
    first_samples = {sample for rank in everyone[ranks:] for sample in rank["samples"][: 16 // ranks]}
    assert 0 < len(new["samples"]) * ranks < 4 * 60 and len(first_samples) == 16
    assert old["weights"] == load_file(tmp_path / "model.safetensors")["weight"].tolist()
    torch.testing.assert_close(torch.tensor(new["weights"]), torch.ones(1, 4), atol=0.1, rtol=0)
    if name == "transformers":
        assert {path.parent.name for path in tmp_path.glob("*/optimizer.pt")} == {
            f"checkpoint-{step}" for step in (15, 30, 45, 60)
        }
    events = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    saved = [(event["step"], event["path"]) for event in events if event["event"] == "saved"]
    assert len(saved) == (4 if name == "transformers" else 1)
    assert saved[-1] == (60, str(tmp_path / ("checkpoint-60" if name == "transformers" else "state")))

    first, successor = logged = logged_steps(tmp_path)
    assert first[0] < 5 and successor[0] <= 32 < successor[-1] == 60
    if way:  # here two learners may reach the same step before they hear of each other
        assert first[-1] < successor[0] + 4
    else:  # the first learner dies in step 20. Its partner notices that at the end of step 19, 20 or 21
        assert first == list(range(1, 20)) and successor[0] in (19, 20, 21)
        assert successor == list(range(successor[0], 61))
    printed = [path.read_text().count("{'loss'") for path in tmp_path.glob("*.out")]
    assert sorted(filter(None, printed)) == sorted(map(len, logged))


def logged_steps(folder):
    """Returns the steps at which TensorBoard has a loss, for each process that has reported any."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    files = [EventAccumulator(str(path)).Reload() for path in folder.rglob("events.out.*")]
    return sorted([e.step for e in file.Scalars("train/loss")] for file in files if file.Tags()["scalars"])


SIGNALS_ITSELF = """
import os, signal, sys, torch
import horovod_dpsgd as dpsgd
model = torch.nn.Linear(1, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, asynchronous=True)
with optimizer.checkpointing(sys.argv[1], every=1000):
    for batch in range(15):
        if batch in (1, 8):
            signal.getsignal(signal.SIGUSR1)(signal.SIGUSR1, None)  # a real one reaches the handler at no known batch
        model(torch.ones(1)).backward()
        optimizer.step()
    print(*sorted(os.listdir(sys.argv[1])), optimizer.steps_taken)
"""


def test_signals_save_within_a_step_that_lasts_for_many_batches(loaded_python, tmp_path):
    (tmp_path / "train.py").write_text(SIGNALS_ITSELF)
    done = elastic(loaded_python, 1, 16, tmp_path / "train.py", tmp_path / "run")
    first, second, step = (int(word.removeprefix("checkpoint-").removesuffix(".pt")) for word in done.stdout.split())
    assert (first, second, step) == (1, 8, 0)


NEEDS_A_CODEC_IN_A_STEP = """
import torch
import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.rescaling.groups import SplitGroups
model = torch.nn.Linear(3, 3)
adam = torch.optim.Adam(model.parameters())
optimizer = dpsgd.DecentralizedOptimizer(adam, model, asynchronous=True, compression="auto")
chunks = lambda tier: len(optimizer.algorithm.exchange.coding._codecs[tier].chunks)
before, split = chunks(1), SplitGroups(adam, [1.5, 2.0], [1.0, 1.0])
assert len(adam.param_groups) > 1 and chunks(2) == before
split.restore()
assert optimizer.is_first
"""


def test_a_codec_that_is_made_during_a_rescaled_update_fits_those_of_the_partners(loaded_python, tmp_path):
    (tmp_path / "train.py").write_text(NEEDS_A_CODEC_IN_A_STEP)
    elastic(loaded_python, 1, 1, tmp_path / "train.py")
