"""What keeps a host from using its RDMA card."""

import resource

import pytest

from horovod_dpsgd.system import rdma


@pytest.mark.parametrize(
    ("library", "function", "limit", "remedies"),
    [
        ("libc.so.6", "malloc", resource.RLIM_INFINITY, []),
        ("libc.so.6", "malloc", 2**27, []),
        ("libc.so.6", "malloc", 2**23, ["8 MiB of memory (set ulimit -l"]),
        ("libc.so.6", "too_new", 2**27, ["rdma-core"]),
        ("libmissing.so.1", "malloc", 2**16, ["rdma-core", "ulimit -l"]),
    ],
)
def test_a_card_needs_its_library_and_locked_memory(monkeypatch, tmp_path, library, function, limit, remedies):
    (tmp_path / "infiniband/mlx5_0").mkdir(parents=True)
    monkeypatch.setattr(rdma, "CLASSES", tmp_path)
    monkeypatch.setattr(rdma, "VERBS", library)
    monkeypatch.setattr(rdma, "NEWEST_VERB", function)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    for obstacle, remedy in zip(rdma.obstacles(), remedies, strict=True):
        assert remedy in obstacle
