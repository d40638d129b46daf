import os
import signal
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from benchmarks.measurements.harness import proxy
from benchmarks.measurements.harness.fork_server import ForkServer


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("number", "kills_on_sigterm", "status"),
    [(signal.SIGTERM, False, 7), (signal.SIGTERM, True, -signal.SIGKILL), (signal.SIGKILL, False, -signal.SIGKILL)],
)
def test_a_forked_process_and_its_proxy_end_together(tmp_path, number, kills_on_sigterm, status):
    listener = socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX)
    command = [sys.executable, "-S", proxy.__file__, tmp_path / "s", "ready\n"]
    with (
        subprocess.Popen(command, env=os.environ | {"STATUS": "7"}, stdout=subprocess.PIPE) as process,
        closing(ForkServer(listener, kills_on_sigterm)) as server,
    ):
        if arguments := server.serve():
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            os.write(1, arguments[0].encode())
            signal.sigwait([signal.SIGTERM])
            os._exit(int(os.environ.get("STATUS", 1)))
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        while server.children:
            server.serve()
        assert process.wait() == status
