"""A cable with a latency between two TAP devices, which it creates. Many kernels lack netem, which would do the same.

    python cable.py ONE_END OTHER_END MILLISECONDS
"""

import errno
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, ETHERNET_FRAMES = 0x400454CA, 0x1002  # of linux/if_tun.h: IFF_TAP | IFF_NO_PI


def _tap(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), ETHERNET_FRAMES))
    return device


def main() -> None:
    ends, latency = [_tap(name) for name in sys.argv[1:3]], float(sys.argv[3]) / 1000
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
