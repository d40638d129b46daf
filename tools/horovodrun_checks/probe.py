"""Connect to the first host, and listen for its connection until the input ends: probe.py TIMEOUT PORT ADDRESS...

It runs by ssh on each other host, and imports only the standard library, so that it starts at once.
"""

import os
import socket
import sys
from threading import Thread

CONNECTED = "probe-connected"  # followed by the address and the port at which this host listens
FINISHED = "probe-finished"


def connect(address: str, port: int, timeout: float) -> str | None:
    """Return this host's address in a connection to another, or None if there can be none."""
    try:
        with socket.create_connection((address, port), timeout) as connection:
            return str(connection.getsockname()[0])
    except OSError:
        return None


def _try_all(addresses: list[str], port: int, timeout: float, own_port: int) -> None:
    def try_one(address: str) -> None:
        source = connect(address, port, timeout)
        if source:
            _say(f"{CONNECTED} {source} {own_port}")

    threads = [Thread(target=try_one, args=[address], daemon=True) for address in addresses]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    _say(FINISHED)


def _say(line: str) -> None:
    os.write(1, f"\n{line}\n".encode())  # in one piece, and also after a login script's unfinished line


def main() -> None:
    timeout, port, *addresses = sys.argv[1:]
    with socket.create_server(("", 0)) as server:
        arguments = addresses, int(port), float(timeout), server.getsockname()[1]
        Thread(target=_try_all, args=arguments, daemon=True).start()
        sys.stdin.read()


if __name__ == "__main__":
    main()
