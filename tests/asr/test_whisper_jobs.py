"""Jobs that fine-tune Whisper: with every algorithm, and as an elastic job."""

import pytest
from conftest import HUNG, REPOSITORY, find_program, run
from support.whisper import small_inputs

from horovod_dpsgd.report import runs
from horovod_dpsgd.training.storage.export import saved_model

pytest.importorskip("transformers")
pytest.importorskip("peft")
pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("cache")]
TRAIN = REPOSITORY / "benchmarks/asr/train.py"


@pytest.fixture
def inputs(tmp_path, soak):
    return small_inputs(tmp_path, soak)


def test_every_algorithm_trains_and_a_resumed_run_equals_the_uninterrupted_one(mpirun, inputs, tmp_path, soak):
    printed = mpirun(2, find_program("whisper_trains.py"), *inputs, tmp_path).stdout
    assert printed.count(": trained") == (4 if soak else 2) and "resumed: equal" in printed
    assert printed.count("before training") == (5 if soak else 3), "a resumed run does not repeat it"


def test_an_elastic_job_has_the_scores_of_a_fixed_group(mpirun, loaded_python, inputs, tmp_path, soak):
    model, corpus = inputs
    words = [TRAIN, "--recipe=fine-tune-whisper", f"--set=model=hf:{model}", "--data-dir", corpus]
    evaluated = [0, 2, 4] if soak else [0, 2]
    words += ["--batch-size=4", f"--max-steps={evaluated[-1]}", "--eval-every=2", "--device=cpu", "--output"]
    mpirun(2, *words, tmp_path / "fixed")
    launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--max-restarts=0", "--learners=2"]
    done = run([*launcher, *map(str, words), str(tmp_path / "elastic")], HUNG, 0)
    assert done.stdout.count("before training: held-out loss") == 1
    fixed, elastic = (runs.load(tmp_path / name) for name in ("fixed", "elastic"))
    steps, losses = elastic.curve("heldout_loss")
    assert list(steps) == evaluated and losses == pytest.approx(fixed.curve("heldout_loss")[1], rel=1e-4)
    assert saved_model.load([elastic.folder], best=True).step == fixed.result["best"]["step"]
