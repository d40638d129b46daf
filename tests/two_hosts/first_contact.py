"""`horovod-dpsgd elastic -H` meets a real sshd. It runs on host1 of two emulated hosts: first_contact.py FOLDER."""

import os
import subprocess
import sys
from pathlib import Path

assert os.uname().nodename == "host1", "this rewrites the settings of ssh: it is for emulated hosts only"
keys, folder = Path.home() / "ssh", Path(sys.argv[1])
known_hosts, script = folder / "known_hosts", folder / "script.py"
script.write_text("import os, sys; print('listens at', os.environ['DPSGD_LAST_ADDRESS']); sys.exit(2)")


def start(hosts, key="user"):
    (keys / "config").write_text(f"IdentityFile {keys / key}\nUserKnownHostsFile {known_hosts}\nLogLevel QUIET")
    command = [sys.executable, "-m", "horovod_dpsgd.elastic", "-H", hosts, script]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 2, done.stdout
    return done.stdout


assert "[host2] listens at 10.77.0.2" in start("localhost,host2") and "host2" in known_hosts.read_text()
assert "[10.77.0.1] listens at 10.77.0.1" in start("10.77.0.1", key="host")  # this host needs no login
assert "Permission denied" in start("localhost,host2", key="host")
assert "Could not resolve hostname hots2" in start("localhost,hots2")
known_hosts.write_text(f"host2 {(keys / 'user.pub').read_text()}")
assert "Host key verification failed" in start("localhost,host2")
