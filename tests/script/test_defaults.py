"""`DecentralizedOptimizer(optimizer, model)` without any option."""

import re

import pytest
from conftest import find_program

pytestmark = pytest.mark.mpi

PROGRAM = find_program("without_options.py")
SCENES = [
    "choices", "clipping", "stored_options", "checkpoints", "measured_link", "closing", "overflow", "gathered_metrics",
    "rates_after_a_skip", "reports", "edited_weights", "saving",
]  # fmt: skip


def test_two_hosts_get_the_right_model_and_a_report(torchrun, tmp_path):
    done = torchrun(4, PROGRAM, tmp_path, *SCENES, afresh=True)
    assert re.findall(r"(\w+) has passed", done.stdout) == SCENES
    line = 'topology="matching", compression=32, ranks_per_learner=2, rescale_updates=True, scale_clipping=True'
    assert done.stderr.count(f"horovod_dpsgd: 4 ranks train as 2 learners, with {line}\n") == 1
    report = re.search(r"step \d: (\S+) s a step, (\d+) % waiting, this learner sends (\S+) MB a step", done.stderr)
    assert float(report[1]) > 0.2 and int(report[2]) > 0 and 0 < float(report[3]) < 0.002


@pytest.mark.parametrize(
    ("scene", "error"),
    [("negatives", "Gather only among the ranks of a learner"), ("rates", r"0.001 on learner 3.*mean_of\(loss\)")],
)
def test_what_would_spoil_the_model_ends_the_job(torchrun, tmp_path, scene, error):
    done = torchrun(4, PROGRAM, tmp_path, scene, status=1)
    assert re.search(f"ValueError: .*{error}.*strict=False", done.stderr)
