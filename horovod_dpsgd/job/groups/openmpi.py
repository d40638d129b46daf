"""Configure Open MPI: by environment variables before it starts, and by its tools interface (MPI_T) afterwards.

Over TCP, Open MPI divides messages among the network interfaces with the lowest nominal latency, by their speeds. A Put
takes only the first of these interfaces. By default all have the same latency.
"""

from __future__ import annotations

import ctypes
import math
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from horovod_dpsgd.system import interfaces, mpirun_route, network, processes

PREFIX = "OMPI_MCA_"
LATENCY = "btl_tcp_latency"
FRAGMENT_SIZE = "btl_tcp_max_send_size"
PMLS = ("ucx", "cm", "ob1")
DEFAULT_LATENCY = 100
KIND_LATENCY = 100  # between two kinds of interface: more than any difference of speed adds
MUCH_SLOWER = 4  # times. Messages lose at most a fifth of their bandwidth without such an interface
# Each fragment of a Put is acknowledged, which costs much CPU time with the default of 128 kB
FRAGMENT_BYTES = 2**20
HEADER_BYTES = 1024
LONGEST_TEXT = 2048  # bytes of a variable that MPI_T returns

# Components that keep both messages and windows off the RDMA cards. `horovodrun --tcp` chooses the same
TCP_ONLY = {"pml": "ob1", "osc": "^ucx", "btl": "^openib,uct,ofi"}
TCP_FLAGS = " ".join(f"--mca {framework} {components}" for framework, components in TCP_ONLY.items())
TCP_ADVICE = f"for TCP, use horovodrun --tcp, or mpirun {TCP_FLAGS}"

_latencies: list[int] = []  # of the interfaces that Open MPI uses, in a job of several hosts


def use_large_fragments() -> None:
    """Make a Put over TCP cheaper. Only for programs in which every rank calls it before MPI starts.

    Open MPI would overrun the buffers of a rank with smaller fragments. So the library cannot do this for a script,
    which may have started MPI on some ranks.
    """
    if processes.is_launched():
        os.environ.setdefault(PREFIX + FRAGMENT_SIZE, str(FRAGMENT_BYTES + HEADER_BYTES))


def allow_shared_windows() -> None:
    """Add `sm` to the components for windows, if the environment leaves it out. Call it before MPI starts.

    Many job scripts choose `ucx` alone. Open MPI 4 then refuses a window in a host's shared memory, and Open MPI 5 can
    hang when it frees one. Windows between hosts never go to `sm`, so for them the user's choice holds.
    """
    variable = PREFIX + "osc"
    if variable in os.environ:
        os.environ[variable] = _with_sm(os.environ[variable])


def _with_sm(choice: str) -> str:
    """Return a choice of components that allows `sm`. An empty one allows all, and "^a,b" all but those two."""
    names = choice.removeprefix("^").split(",")
    if choice.startswith("^"):
        excluded = ",".join(name for name in names if name != "sm")
        return f"^{excluded}" if excluded else ""
    if not choice or "sm" in names:
        return choice
    return f"sm,{choice}"


def why_no_shared_windows() -> str:
    """Return the cause and the remedy if MPI runs without `sm`, or else "".

    That happens despite `allow_shared_windows` if the script has started MPI, or if a parameter file has the choice.
    """
    text = ctypes.create_string_buffer(LONGEST_TEXT)
    with _tools() as mpi, _handle(mpi, "osc") as handle:
        if handle:
            mpi.MPI_T_cvar_read(handle, text)
    choice = text.value.decode()
    if choice == _with_sm(choice):
        return ""
    return f"Open MPI's osc is {choice}, which leaves out sm: set {PREFIX}osc={_with_sm(choice)}"


def prefer_fast_networks() -> None:
    """Call it before MPI starts. Latencies that the user has set are kept."""
    if not any(name.startswith(PREFIX + LATENCY) for name in os.environ):
        found = interfaces.with_addresses()
        _exclude_unreachable_cards(found)
        for interface, latency in _latencies_of_slow(found).items():
            os.environ[f"{PREFIX}{LATENCY}_{interface}"] = str(latency)


def _exclude_unreachable_cards(found: Mapping[str, interfaces.Interface]) -> None:
    """Hide this host's cards from all ranks if only a VPN seems to reach mpirun. A latency would bind only this rank.

    A router may still connect the cards, so they stay unless the VPN claims to be much faster.
    """
    vpn = mpirun_route.only_interface()
    if vpn and found[vpn].kind is not interfaces.Kind.PHYSICAL and PREFIX + "btl_tcp_if_include" not in os.environ:
        limit = (network.reported_speed(vpn) or 0) / MUCH_SLOWER
        variable = PREFIX + "btl_tcp_if_exclude"
        cards = [name for name, (_, speed) in found.items() if speed and speed <= limit]
        if cards:
            os.environ[variable] = ",".join([os.environ.get(variable, "127.0.0.1/8"), *cards])


def _latencies_of_slow(found: Mapping[str, interfaces.Interface]) -> dict[str, int]:
    """Rank virtual and much slower interfaces behind the others. Open MPI takes them where no other reaches a host."""
    best = max((speed for _, speed in found.values() if speed), default=1)
    ranks = {
        name: KIND_LATENCY * kind + int(math.log(best / (speed or best), MUCH_SLOWER))
        for name, (kind, speed) in found.items()
    }
    return {name: DEFAULT_LATENCY + rank for name, rank in ranks.items() if rank}


def read_latencies() -> None:
    """Read the latencies in force, which lack those of `prefer_fast_networks` if the script has started MPI."""
    with _tools() as mpi:
        latencies = [_read(mpi, f"{LATENCY}_{name}") for _, name in socket.if_nameindex()]
    _latencies[:] = [latency for latency in latencies if latency is not None]


def may_divide_messages() -> bool:
    """Return whether this host has several networks that messages use together, whereas a Put takes any one."""
    host_only = DEFAULT_LATENCY + KIND_LATENCY * interfaces.Kind.HOST_ONLY
    to_other_hosts = [latency for latency in _latencies if latency < host_only]
    return len(set(to_other_hosts)) < len(to_other_hosts)


def selected_pml() -> str:
    """Return the component that carries messages, such as "ob1" or "ucx", or "" if it is unknown."""
    with _tools() as mpi:  # only the selected component keeps its variables
        return next((name for name in PMLS if _read(mpi, f"pml_{name}_priority") is not None), "")


def silence_ucx() -> None:
    """Turn off a message of Open MPI 5 that is not an error: without InfiniBand it reports UCX unused for every window.

    A level that the user has set is kept. Other MPI libraries do not have this variable.
    """
    name = "opal_common_ucx_verbose"
    with _tools() as mpi:
        if _read(mpi, name) == 0:
            with _handle(mpi, name) as handle:
                mpi.MPI_T_cvar_write(handle, ctypes.byref(ctypes.c_int(-1)))


def report_to_launcher_at_exit() -> bool:
    """Call PMIx_Finalize when this process exits, without which mpirun takes it for failed. Return whether it will.

    It must follow MPI_Finalize, which mpi4py calls after Python has ended. So it is an exit handler of the C library.
    """
    from mpi4py import MPI

    finalize = getattr(ctypes.CDLL(MPI.__file__), "PMIx_Finalize", None)
    if finalize is None:
        return False
    register = getattr(ctypes.CDLL(None), "__cxa_atexit")  # passes an argument, here a null array of options
    return bool(register(finalize, None, None) == 0)


@contextmanager
def _tools() -> Iterator[ctypes.CDLL]:
    """Yield the MPI library, with MPI_T started. If that fails, it finds no variables."""
    from mpi4py import MPI

    mpi = ctypes.CDLL(MPI.__file__)  # this also finds the functions of the MPI library that mpi4py has loaded
    has_started = mpi.MPI_T_init_thread(MPI.Query_thread(), ctypes.byref(ctypes.c_int())) == MPI.SUCCESS
    yield mpi
    if has_started:
        mpi.MPI_T_finalize()


@contextmanager
def _handle(mpi: ctypes.CDLL, name: str) -> Iterator[ctypes.c_void_p]:
    """Yield the handle of a variable, which is null if there is none of this name."""
    index = ctypes.c_int()
    handle = ctypes.c_void_p()
    if mpi.MPI_T_cvar_get_index(name.encode(), ctypes.byref(index)) == 0:
        mpi.MPI_T_cvar_handle_alloc(index, None, ctypes.byref(handle), ctypes.byref(ctypes.c_int()))
    yield handle
    if handle:
        mpi.MPI_T_cvar_handle_free(ctypes.byref(handle))


def _read(mpi: ctypes.CDLL, name: str) -> int | None:
    out = ctypes.c_int()
    with _handle(mpi, name) as handle:
        return out.value if handle and mpi.MPI_T_cvar_read(handle, ctypes.byref(out)) == 0 else None
