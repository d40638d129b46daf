"""A check in a forked process cannot disturb its parent, however it ends."""

import os
import socket
import threading

import pytest
import torch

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


def test_code_that_names_a_gpu_runs_on_the_cpu():
    def check():
        layer = torch.nn.Linear(2, 1).to("cuda").cuda()
        return layer(torch.ones(2, device=torch.device("cuda:0"))).to("cuda").device.type

    assert isolated.call(check) == "cpu"


def test_a_tokenizer_does_not_wait_for_the_threads_of_the_parent(monkeypatch):
    tokenizers = pytest.importorskip("tokenizers")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "true")
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0}, "a"))
    assert len(tokenizer.encode_batch(["a"] * 99)) == isolated.call(lambda: len(tokenizer.encode_batch(["a"] * 99)))
