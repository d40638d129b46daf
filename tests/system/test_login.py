"""Which of the first host's variables another host replaces. tests/two_hosts/test_launchers.py starts real ranks."""

import os

import pytest

from horovod_dpsgd.system import login

OWN = {"HOME": "/own", "USER": "root", "LOGNAME": "root"}


@pytest.mark.parametrize(
    ("forwarded", "expected"),
    [
        ("HOME=/own USER=root", ""),
        ("HOME=shared USER=ubuntu LOGNAME=ubuntu", "USER LOGNAME"),
        ("HOME=ubuntu USER=ubuntu", "USER HOME"),
        ("HOME=absent", "HOME"),
        ("HOME=readonly", "HOME"),
        ("HOME=readonly XDG_CACHE_HOME=readonly/cache HF_HOME=shared/new/hf", "HOME XDG_CACHE_HOME"),
        ("HF_HOME=readonly/cache TORCH_HOME=readonly/new", "TORCH_HOME"),
        ("TMPDIR=shared XDG_RUNTIME_DIR=absent", "XDG_RUNTIME_DIR"),
        ("TMPDIR=absent DATA=absent", "TMPDIR"),
    ],
)
def test_only_what_belongs_to_the_first_host_is_replaced(tmp_path, monkeypatch, forwarded, expected):
    for folder in ("shared", "ubuntu", "readonly/cache"):
        (tmp_path / folder).mkdir(parents=True)

    def access(path, mode):  # root may write anywhere
        return os.path.exists(path) and not (mode & os.W_OK and path.is_relative_to(tmp_path / "readonly"))

    monkeypatch.setattr(os, "access", access)
    pairs = (word.split("=") for word in forwarded.split())
    variables = {name: value if name in login.NAMES else str(tmp_path / value) for name, value in pairs}
    assert login.foreign(variables, OWN) == expected.split()
