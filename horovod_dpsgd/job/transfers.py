"""Tell a slow transfer from a stall. MPI, gloo and NCCL do not say how far a message has come, but the kernel does."""

from horovod_dpsgd.system import tcp

MIN_BYTES = 2**13
# Connections that only poll never fall silent, such as those of Horovod's background thread. But their packets are tiny
MIN_PACKET_BYTES = 500


class TransferWatch:
    """Notices whether this process sends or receives large messages over TCP.

    Args:
        ignored_port: The port of the store through which waiting ranks talk. They would keep each other waiting.
    """

    def __init__(self, ignored_port: int | None = None) -> None:
        self._ignored_port = ignored_port
        self._before: dict[tcp.Flow, tcp.Delivered] = {}

    def has_progressed(self) -> bool:
        """Return whether such a message has moved since the last call. The first call returns False."""
        before = self._before
        now = tcp.delivered()
        self._before = now
        for flow in now.keys() & before.keys():
            nbytes = now[flow].nbytes - before[flow].nbytes
            packets = now[flow].packets - before[flow].packets
            is_large = nbytes >= max(MIN_BYTES, MIN_PACKET_BYTES * packets)
            if is_large and self._ignored_port not in (flow.source_port, flow.target_port):
                return True
        return False
