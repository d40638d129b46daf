"""On host1 of an emulated world: run a script with torchrun's variables, and print the bytes that this host has sent.

python -m benchmarks.measurements.one_line.launch HOSTS RANKS_OF_HOST SCRIPT [ARGUMENT...]
"""

import os
import subprocess
import sys

from benchmarks.measurements.two_hosts.netns import on_host


def bytes_sent() -> int:
    with open("/proc/net/dev") as cards:
        counters = next(line.partition(":")[2] for line in cards if "eth0:" in line)
    return int(counters.split()[8])


def main(hosts: int, ranks_of_host: int, command: list[str]) -> None:
    job = {"WORLD_SIZE": hosts * ranks_of_host, "MASTER_ADDR": "host1", "MASTER_PORT": 29400}
    job |= {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": 1}
    ranks = []
    for rank in range(hosts * ranks_of_host):
        host, local_rank = divmod(rank, ranks_of_host)
        variables = {name: str(value) for name, value in (job | {"RANK": rank, "LOCAL_RANK": local_rank}).items()}
        words = [*on_host(f"host{host + 1}"), sys.executable, *command]
        ranks.append(subprocess.Popen(words, env=os.environ | variables))
    for process in ranks:
        if process.wait():
            sys.exit(process.returncode)
    print(bytes_sent())


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
