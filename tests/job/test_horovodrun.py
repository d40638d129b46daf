"""A flag of horovodrun that cannot work with DPSGD says so."""

import os

import pytest

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import horovodrun
from horovod_dpsgd.job.groups.find import find
from horovod_dpsgd.system import processes


@pytest.mark.parametrize(
    ("variables", "flag"),
    [({"HOROVOD_SIZE": "2"}, "--gloo"), ({"HOROVOD_SIZE": "2", "HOROVOD_ELASTIC": "1"}, "--min-np")],
)
def test_a_launch_without_mpi_is_refused(monkeypatch, variables, flag):
    monkeypatch.setattr(os, "environ", {"HOROVOD_CONTROLLER": "gloo", **variables})
    monkeypatch.setattr(processes, "size_by_pytorch", lambda: 0)  # another test may have made a process group
    with pytest.raises(MachineError, match=flag):
        find()
    os.environ["HOROVOD_SIZE"] = "1"
    horovodrun.refuse_gloo()  # a single rank needs no connection


def test_exactly_the_flags_that_were_given_are_named(monkeypatch, caplog):
    launch = pytest.importorskip("horovod.runner.launch")

    def named(*words):
        monkeypatch.setattr("sys.argv", ["horovodrun", "-np", "2", *words, "python"])
        monkeypatch.setattr(os, "environ", launch.config_parser.set_env_from_args({}, launch.parse_args()))
        caplog.clear()
        horovodrun.warn_about_unused_flags.__wrapped__()
        return [message.split()[1] for message in caplog.messages]

    assert named() == []
    for flag, _ in horovodrun.FOR_HOROVOD_ONLY.values():
        assert named(flag, "5") == [flag]  # after a flag without a value, the 5 is part of the command
