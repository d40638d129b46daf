"""A cable with a latency between two TAP devices, which it creates. Many kernels lack netem, which would do the same.

    python cable.py ONE_END OTHER_END MILLISECONDS [SPEED]

SPEED: the Mbit/s that the devices report.
"""

import array
import errno
import fcntl
import os
import select
import socket
import struct
import sys
import time
from collections import deque

TUNSETIFF = 0x400454CA  # of linux/if_tun.h
ETHERNET_FRAMES = 0x1002  # IFF_TAP | IFF_NO_PI
SIOCSIFNAME = 0x8923
SIOCETHTOOL = 0x8946
ETHTOOL_SSET = 2


def _tap(name: str, speed: str = "") -> int:
    """Create a device. It gets its name last, because world.sh then moves it to a host."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    first_name = f"tap{os.getpid()}".encode()
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", first_name, ETHERNET_FRAMES))
    with socket.socket() as control:
        if speed:
            high, low = divmod(round(float(speed)), 2**16)
            settings = array.array("B", struct.pack("I8xH14xH14x", ETHTOOL_SSET, low, high))
            fcntl.ioctl(control, SIOCETHTOOL, struct.pack("16sP16x", first_name, settings.buffer_info()[0]))
        fcntl.ioctl(control, SIOCSIFNAME, struct.pack("16s24s", first_name, name.encode()))
    return device


def main() -> None:
    ends = [_tap(name, *sys.argv[4:]) for name in sys.argv[1:3]]
    latency = float(sys.argv[3]) / 1000
    frames: deque[tuple[float, int, bytes]] = deque()  # when and where each arrives
    while True:
        timeout = max(0, frames[0][0] - time.monotonic()) if frames else None
        for end in select.select(ends, [], [], timeout)[0]:
            frames.append((time.monotonic() + latency, ends[end == ends[0]], os.read(end, 2**16)))
        while frames and frames[0][0] <= time.monotonic():
            try:
                os.write(*frames.popleft()[1:])
            except OSError as error:
                if error.errno != errno.EIO:  # which means that this end is down, and loses the frame
                    raise


if __name__ == "__main__":
    main()
