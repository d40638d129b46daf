"""By what learners are connected, and where they meet."""

import os
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from conftest import HUNG

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.groups import find, torch_distributed
from horovod_dpsgd.job.groups.group import unpacked

SLURM = {f"SLURM_{name}": "2" for name in ("JOB_ID", "STEP_ID", "PROCID", "STEP_NUM_TASKS", "LOCALID")}


@pytest.mark.parametrize(
    ("nodes", "first"), [("a-1,b", "a-1"), ("gpu[07-09,12],login", "gpu07"), ("r[1,3]n[01-04].ib", "r1n01.ib")]
)
def test_learners_of_slurm_meet_at_the_first_host_or_where_the_user_says(nodes, first):
    variables = SLURM | {"SLURM_STEP_NODELIST": nodes}
    assert find.rendezvous_of_slurm(variables)["MASTER_ADDR"] == first
    chosen = {"MASTER_ADDR": "fast-network", "MASTER_PORT": "7"}
    assert chosen.items() < find.rendezvous_of_slurm(variables | chosen).items()


@pytest.mark.parametrize("mpi", [MachineError("no MPI"), SimpleNamespace(size=1), SimpleNamespace(size=2)])
def test_variables_of_mpi_count_only_if_mpi_connects_all(monkeypatch, mpi):
    for name, value in {"PMIX_RANK": 0, "RANK": 0, "WORLD_SIZE": 2, "MASTER_ADDR": "a", "MASTER_PORT": 7}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(find.mpi, "everyone", mock.Mock(side_effect=[mpi]))
    monkeypatch.setattr(torch_distributed, "everyone", lambda: "PyTorch")
    assert find.find() == (mpi if getattr(mpi, "size", 0) == 2 else "PyTorch")


@pytest.mark.parametrize(("other", "expected"), [((0, "b"), True), ((0, "a"), False), (None, False)])
def test_nccl_is_taken_if_gpus_differ_whatever_their_numbers(monkeypatch, other, expected):
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="a"))
    group = SimpleNamespace(node=0, size=2, gather=lambda own, _: [unpacked(own), other])
    assert torch_distributed.can_use_nccl(group, torch.device("cuda", 0)) == expected


def test_an_announcement_is_written_once_and_heard_by_all_others():
    store = torch.distributed.HashStore()
    first, *others = (torch_distributed.StoreMailbox(store, rank, 9) for rank in range(9))
    keys = store.num_keys()
    for news in ("waits", None):
        first.announce(news, range(1, 9))
    assert store.num_keys() == keys + 1, "the counter"
    assert all(list(iter(other.receive, None)) == [(0, "waits"), (0, None)] for other in others)
    assert first.receive() is None


def test_a_step_never_reads_the_store_and_a_wait_reads_a_distant_one_rarely(monkeypatch):
    clock = SimpleNamespace(now=1.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(torch_distributed, "time", clock)
    store = torch.distributed.HashStore()
    sender, mailbox = (torch_distributed.StoreMailbox(store, rank, 2) for rank in range(2))
    poll = mailbox._poll

    def distant_poll():
        clock.now += 0.25
        poll()

    mailbox._poll = distant_poll
    sender.send("first", 1)
    assert mailbox.arrived(is_waiting=False) == [] and clock.now == 1
    mailbox.fetch()
    sender.send("second", 1)
    clock.now += 0.5
    assert mailbox.arrived(is_waiting=True) == [(0, "first")]
    clock.now += 0.5
    assert mailbox.arrived(is_waiting=True) == [(0, "second")]


def test_a_swap_leaves_the_store_to_another_thread(monkeypatch):
    monkeypatch.setattr(torch_distributed, "SWAP_SECONDS", HUNG)
    store = torch.distributed.HashStore()
    mailboxes = [torch_distributed.StoreMailbox(store, rank, 2) for rank in range(2)]
    users = set()
    use_store = torch_distributed.StoreMailbox._use_store

    def noting(mailbox, work):
        users.add(threading.current_thread())
        use_store(mailbox, work)

    monkeypatch.setattr(torch_distributed.StoreMailbox, "_use_store", noting)
    for rank, mailbox in enumerate(mailboxes):
        mailbox.swap([(f"of {rank}", 1 - rank)])
    for mailbox in mailboxes:
        mailbox._swapping.join()
    assert [mailbox.receive() for mailbox in mailboxes] == [(1, "of 1"), (0, "of 0")]
    assert threading.current_thread() not in users

    mailboxes[0].swap([("unanswered", 1)])
    mailboxes[0].close()  # sends it, and does not wait for an answer
    assert mailboxes[1].receive() == (0, "unanswered")


def test_a_learner_can_finish_its_step_after_the_host_of_the_store_has_ended():
    server = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
    mailbox = torch_distributed.StoreMailbox(torch.distributed.TCPStore("127.0.0.1", server.port), 1, 2)
    torch_distributed.StoreMailbox(server, 0, 2).send("last words", 1)
    assert mailbox.receive() == (0, "last words") and not mailbox.is_lost
    del server
    assert mailbox.receive() is None and mailbox.is_lost
    mailbox.send("too late", 0)
    mailbox.announce("too late", [0])


@pytest.mark.parametrize(
    ("others", "warns"), [({}, True), ({"SLURM_STEP_NUM_TASKS": "1"}, False), ({"MPI_LOCALNRANKS": "2"}, False)]
)
def test_a_script_in_the_shell_of_srun_says_for_whom_it_waits(others, warns, caplog):
    variables = SLURM | {"SLURM_PROCID": "0", "SLURM_PTY_PORT": "1"} | others
    with (
        mock.patch.dict(os.environ, variables, clear=True),
        mock.patch.object(find, "_has_rendezvous"),
        mock.patch.object(find.torch_distributed, "everyone", side_effect=lambda: caplog.text),
    ):
        assert ("srun --pty" in find.find()) == warns
