"""Run a command on host1 of two emulated hosts, host1 and host2, which are connected by a network.

    python -m benchmarks.measurements.two_hosts --rate 1gbit \\
        mpirun -np 2 -H host1:1,host2:1 python -m horovod_dpsgd.doctor

`--rate 1gbit+1ms,10gbit` makes two networks. A plain `10gbit`, and any other rate with a latency, looks like a network
card of that speed. The others are virtual devices that report 10 Gbit/s, as those of a VPN do.
The exit status is that of the command, or 3 if this machine cannot emulate two hosts.
"""

import argparse
import subprocess
import sys

from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd.terminal.command_line import OneLineParser, count

IMPOSSIBLE = 3


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.two_hosts", description=__doc__)
    parser.add_argument("--rate", help='of each cable, as "1gbit", or "2mbit+50ms" with a latency; default: no limit')
    parser.add_argument("--hosts", type=count, default=2, metavar="N", help="default: %(default)s")
    parser.add_argument("--timeout", type=float, default=3600, metavar="SECONDS", help="default: %(default)s")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    args = parser.parse_args()
    if not args.command:
        parser.error("no command")
    reason = why_not()
    if reason:
        print(reason, file=sys.stderr)
        sys.exit(IMPOSSIBLE)
    try:
        done = run_on_host1(args.command, args.timeout, rate=args.rate, hosts=args.hosts, capture=False)
    except subprocess.TimeoutExpired:
        sys.exit(f"the command did not end within {args.timeout:.0f} s")
    sys.exit(done.returncode)


if __name__ == "__main__":
    main()
