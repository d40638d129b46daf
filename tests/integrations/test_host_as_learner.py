"""With one host, the README's options give the unchanged script's weights. With two, scripts resume."""

import re

import pytest
from conftest import find_program, slow

NEEDS = {
    "ddp": "torch",
    "horovod": "horovod",
    "trainer": "accelerate",
    "accelerate": "accelerate",
    "lightning": "lightning",
}


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("kind", "hosts"),
    [(kind, 1) for kind in NEEDS]
    + [("ddp", 2), ("horovod", 2), ("trainer", 2), slow("accelerate", 2), slow("lightning", 2)],
)
def test_a_host_trains_like_the_unchanged_script(mpirun, torchrun, tmp_path, kind, hosts, soak):
    pytest.importorskip(NEEDS[kind])
    launch = mpirun if kind == "horovod" else torchrun
    done = launch(2 * hosts, find_program("host_as_learner.py"), kind, hosts, cwd=tmp_path)
    assert done.stdout.count("all agree") == 2 * hosts
    assert done.stderr.count("gave all ranks rank 0's late.weight,") == ((kind, hosts) == ("horovod", 1))
    assert "of_horovod" not in done.stderr
    assert done.stderr.count("only some ranks call save_state()") == ((kind, hosts) == ("trainer", 2))
    at_the_end = re.findall(r"has trained a model of its own: this (\w+)", done.stderr)
    assert at_the_end == ["Adagrad"] * (4 if (kind, hosts) == ("trainer", 2) else 0)
    if hosts == 1 and kind != "horovod":  # where some checks make each rank a learner
        assert "differ from the others" not in done.stderr
        assert "drift apart" not in done.stderr
