"""PyTorch's process groups: this library's own ones, and those of the script."""

import os
import socket
from datetime import timedelta
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, distributed
from torch.distributed import distributed_c10d
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from horovod_dpsgd.pytorch import private

# Time limits are this library's own: a connection on which gloo has once timed out is lost permanently
TIMEOUT = timedelta(days=14)


def serve_store(listener: socket.socket) -> distributed.TCPStore:
    """Start a store's server on a listening socket, which it takes over. Its own socket would use all interfaces."""
    host, port = listener.getsockname()[:2]
    # PyTorch 2.4's libuv backend refuses a socket, and since 2.16 there is no other backend
    use_libuv = torch.__version__ >= "2.16"
    return distributed.TCPStore(host, port, is_master=True, master_listen_fd=listener.detach(), use_libuv=use_libuv)


def backend(store: distributed.Store, rank: int, size: int, device: torch.device, peers: int = 0) -> Any:
    """Connect processes by gloo, or their GPUs by NCCL. Collective. `new_group` would need a default process group.

    Args:
        peers: How many others this rank will send to, if known. NCCL divides its channels among them, or else among
            all.
    """
    if device.type != "cuda":
        return private(distributed, "ProcessGroupGloo", "connect learners")(store, rank, size, TIMEOUT)
    nccl = private(distributed, "ProcessGroupNCCL", "connect GPUs")
    options = nccl.Options()
    options._timeout = TIMEOUT
    if peers and hasattr(options.config, "max_p2p_peers"):
        options.config.max_p2p_peers = peers
    if nccl is vars(distributed).get("ProcessGroupNCCL2", False):  # 2.16 on. By itself it takes GPU rank % device_count
        return nccl(store, rank, size, options, device)
    return nccl(store, rank, size, options)


def swap(nccl: Any, message: Tensor, inboxes: dict[int, Tensor]) -> distributed.Work:
    """Start to send `message` to the ranks in `inboxes` and to receive theirs, as `batch_isend_irecv` does.

    Single sends and receives would run in sequence, and up to PyTorch 2.15 make a communicator for each pair.
    """
    private(nccl, "_start_coalescing", "send and receive between GPUs")()
    for peer, inbox in inboxes.items():
        nccl.send([message], peer, 0)
        nccl.recv([inbox], peer, 0)
    work: distributed.Work = nccl._end_coalescing()
    return work


def all_gather(nccl: Any, out: Tensor, own: Tensor) -> distributed.Work:
    """Start to gather each rank's `own` into `out`, as `all_gather_into_tensor` does. `own` may be a part of `out`."""
    work: distributed.Work = private(nccl, "_allgather_base", "gather weights from other GPUs")(out, own)
    return work


def end(nccl: Any, how: str) -> None:
    """End a communicator by its method "shutdown" or "abort". Older releases have `_shutdown` alone, which aborts."""
    private(nccl, how if hasattr(nccl, how) else "_shutdown", "disconnect GPUs")()


def default_store() -> distributed.Store:
    return private(distributed_c10d, "_get_default_store", "reach the ranks of the script's process group")()


def port_of(store: distributed.Store) -> int | None:
    """Return the TCP port at which a store is served, or None if it is in a file or in memory."""
    while isinstance(store, distributed.PrefixStore):
        store = store.underlying_store
    return getattr(store, "port", None)


def use_in_memory_store_for_one_rank() -> None:
    """Let a process group of one rank keep its store in memory, whatever address the script gives it.

    PyTorch would listen there on all interfaces, or wait for a launcher's store that is at another port.
    """
    module = import_module("torch.distributed.rendezvous")
    create = private(module, "_create_c10d_store", "keep the process group of a learner off the network")

    def create_store(host: str, port: int, rank: int, size: int, *args: Any, **kwargs: Any) -> Any:
        return distributed.HashStore() if size == 1 else create(host, port, rank, size, *args, **kwargs)

    vars(module)["_create_c10d_store"] = create_store


def default_timeout() -> timedelta | None:
    """Return the timeout that the script has given its default process group. A subgroup does not inherit it."""
    backends = _backends(distributed.group.WORLD)
    return max((backend.options._timeout for backend in backends if hasattr(backend, "options")), default=None)


def set_default_timeout(timeout: timedelta) -> None:
    """Change the timeout of the default process group. In older releases, such as 2.4, gloo keeps its first one."""
    name = "set_timeout" if hasattr(distributed_c10d, "set_timeout") else "_set_pg_timeout"
    private(distributed_c10d, name, "pass on the script's timeout")(timeout)
    store: Any = default_store()  # where NCCL waits in its first call. This library uses it too, and may need longer
    store.set_timeout(max(timeout, store.timeout))


def forget_addresses() -> None:
    """Remove this process's addresses in the script's groups from torchrun's store. All must have made these groups.

    The store outlives the workers. After a restart, or in a second `init_process_group`, gloo and NCCL would find
    the old addresses there, and fail to connect (pytorch/pytorch#135712).
    """
    if distributed.is_torchelastic_launched() and not os.environ.get("TORCH_GLOO_LAZY_INIT"):  # that reads them later
        for group, (_, store) in script_groups().items():
            for device in ("cpu", "cuda"):
                store.delete_key(f"{device}//0/{group.rank()}")
            if group.rank() == 0:  # NCCL has one address for a group. Its key has changed with PyTorch 2.16
                store.delete_key("cuda//0")
                store.delete_key("cuda//0/nccl_storekey_0")


def script_groups() -> dict[distributed.ProcessGroup, tuple[str, distributed.Store]]:
    """Return the script's process groups that have a store, with the name of the backend and the store of each."""
    groups = dict(private(distributed_c10d, "_world", "find the script's process groups").pg_map)
    return {group: (name, store) for group, (name, store) in groups.items() if name not in ("mpi", "fake")}


def collectives_so_far() -> int:
    """Return a number that grows with each collective call in a process group of the script, by any thread."""
    return sum(map(sequence_number, script_groups()))


def world() -> distributed.ProcessGroup | None:
    """Return the default process group, if there is one that counts its calls. `group.WORLD` might make one."""
    group = private(distributed_c10d, "_world", "find the script's process groups").default_pg
    return group if group in script_groups() else None


def sequence_number(group: distributed.ProcessGroup) -> int:
    """Return the number of calls that this process has begun in one of `script_groups`. Any thread may ask.

    The group's own number is that of one backend. With "cpu:gloo,cuda:nccl" it lacks all calls with objects.
    """
    purpose = "compare how far the ranks have come"
    return sum(private(backend, "_get_sequence_number_for_group", purpose)() for backend in _backends(group))


def _backends(group: Any) -> set[Any]:
    """Several devices may have the same one."""
    return {group._get_backend(device) for device in private(group, "_device_types", "find a group's backends")}


class LargestMessage(TorchDispatchMode):
    """Inside the block `numel` becomes the size of the largest tensor that this thread gives to a process group."""

    numel = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            self.numel = max([self.numel, *(t.numel() for t in tree_leaves(args) if isinstance(t, torch.Tensor))])
        return func(*args, **kwargs or {})
