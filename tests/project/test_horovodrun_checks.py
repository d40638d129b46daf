"""What the horovodrun of `make env` says before Horovod starts. tests/two_hosts/test_launchers.py has a firewall."""

import importlib
import subprocess
import sys

import pytest
from conftest import HUNG, REPOSITORY


@pytest.fixture
def tool(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "tools")
    return importlib.import_module


@pytest.mark.parametrize("hosts", ["-H a:1,ubuntu@b.example:1", "--hostfile hosts"])
def test_a_user_name_belongs_into_the_configuration_of_ssh(tool, hosts, tmp_path, monkeypatch):
    pytest.importorskip("horovod")
    (tmp_path / "hosts").write_text("a slots=1  # ask admin@a\nubuntu@b.example slots=1\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["horovodrun", "-np", "2", *hosts.split(), "true"])
    with pytest.raises(SystemExit, match=r"put the lines `Host b.example` and `User ubuntu` into ~/.ssh/config"):
        tool("horovodrun_checks.command").run_commandline()


def test_only_a_host_that_logs_in_and_cannot_be_reached_is_named(tool, monkeypatch):
    ports = tool("horovodrun_checks.ports")

    def on_host(name, command):
        return "exit 255" if name == "down" else f"printf welcome; sh -c {command}"

    assert ports.closed_routes(["up", "down"], ["127.0.0.1"], on_host) == []
    monkeypatch.setattr(ports.probe, "connect", lambda *_: None)  # only on this side
    (route,) = ports.closed_routes(["up", "down"], ["127.0.0.1"], on_host)
    assert route.endswith("to up (127.0.0.1)")


def test_make_env_lets_horovodrun_make_the_checks(tool, tmp_path, monkeypatch):
    pytest.importorskip("horovod")
    bootstrap = tool("bootstrap")
    monkeypatch.setattr(bootstrap, "VENV", tmp_path)
    site = tmp_path / "lib/python3.15/site-packages"
    site.mkdir(parents=True)
    command = tmp_path / "bin/horovodrun"
    command.parent.mkdir()
    command.write_text("from horovod.runner.launch import run_commandline\nrun_commandline()\n")
    bootstrap.add_checks_to_horovodrun()
    bootstrap.add_checks_to_horovodrun()
    monkeypatch.setenv("PYTHONPATH", str(site))
    words = [sys.executable, command, "-np", "1", "-H", "me@a:1", "true"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=HUNG)
    assert done.stderr.startswith("horovodrun: error: a host cannot be USER@HOST")
