"""Change Open MPI's settings after it has started, by MPI's tools interface (MPI_T)."""

import ctypes


def silence_ucx() -> None:
    """Turn off a message of Open MPI 5 that is not an error: without InfiniBand it reports UCX unused for every window.

    A level that the user has set is kept. Other MPI libraries do not have this variable.
    """
    from mpi4py import MPI

    mpi = ctypes.CDLL(MPI.__file__)  # this also finds the functions of the MPI library that mpi4py has loaded
    index, handle, count, level = ctypes.c_int(), ctypes.c_void_p(), ctypes.c_int(), ctypes.c_int()
    if mpi.MPI_T_init_thread(MPI.Query_thread(), ctypes.byref(ctypes.c_int())) != MPI.SUCCESS:
        return
    if mpi.MPI_T_cvar_get_index(b"opal_common_ucx_verbose", ctypes.byref(index)) == MPI.SUCCESS:
        mpi.MPI_T_cvar_handle_alloc(index, None, ctypes.byref(handle), ctypes.byref(count))
        mpi.MPI_T_cvar_read(handle, ctypes.byref(level))
        if level.value == 0:
            mpi.MPI_T_cvar_write(handle, ctypes.byref(ctypes.c_int(-1)))
        mpi.MPI_T_cvar_handle_free(ctypes.byref(handle))
    mpi.MPI_T_finalize()
