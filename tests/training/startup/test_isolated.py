"""A check in a forked process cannot disturb its parent, however it ends."""

import os
import socket
import threading
import time

import pytest

from horovod_dpsgd.training.startup import isolated


def test_files_keep_their_positions_and_peers_hear_nothing(tmp_path):
    (tmp_path / "data").write_bytes(b"abcd")
    own, peer = socket.socketpair()
    with own, peer, open(tmp_path / "data", "rb", buffering=0) as file:

        def check():
            os.write(own.fileno(), b"check")
            return file.read()

        file.read(1)
        assert isolated.call(check) == file.read() == b"bcd"
        own.send(b"parent")
        assert peer.recv(20) == b"parent"


@pytest.mark.parametrize(("check", "reason"), [(lambda: 1 / 0, "ZeroDivisionError"), (lambda: os._exit(1), "crashed")])
def test_a_failure_is_explained(check, reason):
    with pytest.raises(isolated.CheckFailed, match=reason):
        isolated.call(check)


def test_a_check_that_hangs_is_ended(monkeypatch):
    monkeypatch.setattr(isolated, "TIMEOUT", 0)
    with pytest.raises(isolated.CheckFailed, match="took more than"):
        isolated.call(threading.Event().wait)


def test_a_check_that_still_writes_is_not_ended(monkeypatch):
    monkeypatch.setattr(isolated, "TIMEOUT", 0)
    monkeypatch.setattr(isolated, "bytes_written", lambda _: time.monotonic_ns())
    assert isolated.call(lambda: time.sleep(0.02)) is None
