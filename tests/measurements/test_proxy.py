"""The proxies that stand for learners between a launcher and the server that forks them."""

import signal
import socket
import subprocess
import sys

import pytest
from conftest import REPOSITORY

PROXY = REPOSITORY / "benchmarks/measurements/harness/proxy.py"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_after_the_learner_has_ended_does_not_change_its_exit_status(tmp_path, number):
    """mpirun sends SIGTERM to the other learners when one fails, and these may have ended just then."""
    path = str(tmp_path / "socket")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        proxy = subprocess.Popen([sys.executable, "-S", PROXY, path, "train.py"], stderr=subprocess.PIPE, text=True)
        server, _ = listener.accept()
    with server:
        assert server.recv(1)  # the request
        server.shutdown(socket.SHUT_RD)  # as if the learner had ended, but its exit status were still on the way
        proxy.send_signal(number)
        with pytest.raises(subprocess.TimeoutExpired):
            proxy.wait(0.5)
        server.sendall(b"3\n")
    _, errors = proxy.communicate(timeout=60)
    assert (proxy.returncode, errors) == (3, "")
