"""Jobs whose windows Open MPI gives to UCX, as it does with a Mellanox card. Here UCX is told to accept TCP."""

import json
import re
from functools import partial
from pathlib import Path

import pytest
from conftest import HUNG, REPOSITORY, find_program, mpi_library, one_afresh, run, slow
from support.hosts import mpirun_hosts

from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(why_not() is not None, reason=why_not() or ""),
    pytest.mark.skipif("HYDRA" in mpi_library(), reason=f"{mpi_library()}: the settings are Open MPI's"),
]
HERE = Path(__file__).parent
TRAIN = REPOSITORY / "benchmarks/cv/train.py"
ONE_NETWORK, TWO_NETWORKS = None, "10gbit,10gbit"

# Runs a script. The last learner gets SIGTERM when the run has logged its first steps
TERMINATED = """
import os, runpy, signal, sys, threading, time
def terminate(metrics):
    while not (os.path.exists(metrics) and os.path.getsize(metrics)):
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGTERM)
del sys.argv[0]
if os.environ["OMPI_COMM_WORLD_RANK"] == "3":
    threading.Thread(target=terminate, args=[sys.argv[-1] + "/metrics.jsonl"], daemon=True).start()
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def on_two_hosts(networks, *words, status=0, each=2):
    """Runs `each` learners on each of two hosts, and returns their output."""
    command = ["mpirun", "-np", str(2 * each), *mpirun_hosts(each), "-x", "PYTHONPATH", "-x", "OMP_NUM_THREADS"]
    done = run_on_host1([*command, *map(str, words)], HUNG, rate=networks, env={"PYTHONPATH": str(REPOSITORY)})
    assert done.returncode == status, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout + done.stderr


def under_ucx(pml, networks, *words, **keywords):
    settings = {"pml": pml, "opal_common_ucx_tls": "any", "opal_common_ucx_devices": "any"}
    options = [word for name, value in settings.items() for word in ("--mca", name, value)]
    options += ["-x", "UCX_TLS"]
    return on_two_hosts(networks, *options, *words, **keywords)


def result(folder):
    return json.loads((folder / "result.json").read_text())


def jobs(pml, networks):
    """One setting for CI, and the other three for the soak."""
    settings = [(each, links) for each in ("ob1", "ucx") for links in (ONE_NETWORK, TWO_NETWORKS)]
    cases = [setting if setting == (pml, networks) else slow(*setting) for setting in settings]
    return pytest.mark.parametrize(("pml", "networks"), cases)


@jobs("ob1", ONE_NETWORK)
def test_optimizers_come_and_go_without_growth(loaded_python, tmp_path, pml, networks, soak):
    """One learner is no fork, so that it ends as a user's does."""
    each, rounds = (2, 4) if soak else (1, 3)
    program = (*one_afresh(0, loaded_python), HERE / "optimizers_come_and_go.py", tmp_path, rounds)
    assert under_ucx(pml, networks, *program, each=each).count("has not grown") == 2 * each


@jobs("ob1", ONE_NETWORK)
def test_the_main_command_learns_mnist(loaded_python, tmp_path, pml, networks, soak):
    fetch = run([loaded_python, str(REPOSITORY / "benchmarks/cv/mnist.py")], HUNG, None)  # the hosts cannot download it
    if "error: no MNIST in the cache" in fetch.stderr:
        pytest.skip(fetch.stderr.splitlines()[-1])
    assert fetch.returncode == 0, fetch.stderr
    length = () if soak else ("--max-steps", 120, "--batch-size", 400)
    program = (loaded_python, TRAIN, "--algo", "dpsgd", *length, "--output", tmp_path)
    output = under_ucx(pml, networks, *program, each=2 if soak else 1)
    assert f"through Open MPI's osc ucx and pml {pml}" in output or networks == TWO_NETWORKS  # which may be messages
    assert "the network between hosts is TCP on eth" in output and "RDMA" not in output
    assert result(tmp_path)["topology"] == "matching"
    assert result(tmp_path)["heldout"]["error_percent"] < (3.5 if soak else 12)


@jobs("ob1", ONE_NETWORK)
def test_a_large_model_crosses_by_quarters_and_resumes_exactly_after_sigterm(
    loaded_python, tmp_path, pml, networks, soak
):
    """Ranks that share a core spin in UCX, so the short form goes on without it after the signal."""
    train = find_program("train_as_if_large.py")
    hidden = 1400 if soak else 200
    model = ("--synthetic", "--batch-size", 8, "--set", f"model_options.hidden=[{hidden}]", "--set", "eval_own=false")
    options = (*model, "--max-steps", 100_000, "--log-every", 2, "--output", tmp_path / "parts")
    output = under_ucx(pml, networks, loaded_python, "-c", TERMINATED, train, *options, status=128 + 15)
    assert "topology auto has chosen hierarchical with compression=4" in output
    steps = json.loads((tmp_path / "parts/interrupted.json").read_text())["step"] + 3

    resume = ("--recipe", "mnist-default", *model, "--max-steps", steps)
    launch = partial(under_ucx, pml, networks) if soak else partial(on_two_hosts, networks)
    launch(loaded_python, train, *resume, "--output", tmp_path / "parts", "--resume")
    launch(loaded_python, train, *resume, "--output", tmp_path / "whole")
    parts, whole = result(tmp_path / "parts"), result(tmp_path / "whole")
    assert (parts["topology"], parts["config"]["compression"]) == ("hierarchical", 4)
    assert parts["heldout"] == whole["heldout"] and parts["consensus_distance"] == whole["consensus_distance"] > 0
    weights = 784 * hidden + hidden + hidden * 10 + 10
    assert 2 * parts["bytes_sent_between_nodes_per_step"] == pytest.approx(4 * weights / 4, rel=0.01)  # two learners


def test_the_link_is_measured_on_the_network_of_the_windows(loaded_python, tmp_path):
    networks = ("--mca", "btl_tcp_if_include", "eth1", "-x", "UCX_NET_DEVICES=eth0")
    then_count = ("sh", "-c", '"$@" && grep eth /proc/net/dev', "sh", "env", "FITS=256", "WIDTH=500")
    program = (loaded_python, find_program("counting_task.py"), "--max-steps", 1, "--output", tmp_path)
    output = under_ucx("ob1", TWO_NETWORKS, *networks, *then_count, *program, each=1)
    models = {card: int(received) / 1e6 for card, received in re.findall(r"(eth\d): *(\d+)", output)}
    assert models["eth1"] < 1 and models["eth0"] > 3


@jobs("ucx", TWO_NETWORKS)
def test_asynchronous_learners_share_their_counter(loaded_python, tmp_path, pml, networks):
    options = ("--algo", "adpsgd", "--synthetic", "--max-steps", 10, "--output", tmp_path)
    under_ucx(pml, networks, loaded_python, TRAIN, *options)
    assert sum(result(tmp_path)["steps_by_learner"]) == 4 * 10


IDLE_CARD = """
import sys, torch
import horovod_dpsgd as dpsgd
from horovod_dpsgd.system import rdma
rdma.CLASSES = type(rdma.CLASSES)(sys.argv[1])
model = torch.nn.Linear(2, 2)
dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model).close()
"""


def test_a_script_is_warned_if_an_rdma_card_is_idle(loaded_python, tmp_path, soak):
    for card, state in {"mlx5_0": "1: DOWN", "mlx5_1": "4: ACTIVE"}.items():
        (tmp_path / "infiniband" / card / "ports/1").mkdir(parents=True)
        (tmp_path / "infiniband" / card / "ports/1/state").write_text(state)
    output = under_ucx("ob1", ONE_NETWORK, loaded_python, "-c", IDLE_CARD, tmp_path, each=2 if soak else 1)
    assert output.count("weights cross between hosts by TCP, and do not use RDMA on mlx5_1: ") == 1


def test_all_ranks_send_messages_if_one_host_refuses_a_window(loaded_python):
    """The job also chooses the osc as many job scripts do, and keeps its shared memory."""
    output = under_ucx("ucx", ONE_NETWORK, "--mca", "osc", "ucx", loaded_python, HERE / "refused_windows.py")
    (line,) = [line for line in output.splitlines() if "weights are sent as messages" in line]
    assert "MPI refuses a window on host2" in line and "ulimit -l" in line


# Each rank's gradient is its rank. One message is never read
TRAINS = """
import os, torch
import horovod_dpsgd as dpsgd
job = dpsgd.init()
assert os.environ["UCX_TCP_PUT_ENABLE"] == "n"
model = torch.nn.ParameterList([torch.zeros(1)])
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model)
job.group.mailbox().send("unread", 0)
for _ in range(4):
    optimizer.zero_grad()
    (job.rank * model[0]).backward()
    optimizer.step()
with optimizer.averaged():
    assert model[0].item() == -6
"""
NO_CARD_ON_HOST2 = """
import os, socket
if socket.gethostname() == "host2":
    os.environ["OMPI_MCA_opal_common_ucx_tls"] = "rc_verbs"
"""


def test_all_ranks_send_messages_if_only_one_host_has_ucx(loaded_python):
    output = under_ucx("ob1", ONE_NETWORK, loaded_python, "-c", NO_CARD_ON_HOST2 + TRAINS)
    assert output.count("as messages, because Open MPI gives windows to UCX on host1, but not on host2") == 1


def test_a_script_that_has_started_mpi_without_sm_sends_messages_and_ends_quietly(loaded_python):
    script = "from mpi4py import MPI" + TRAINS
    output = under_ucx("ucx", ONE_NETWORK, "--mca", "osc", "ucx", loaded_python, "-c", script)
    assert output.count("leaves out sm: set OMPI_MCA_osc=sm,ucx") == 1
    assert "was not matched" not in output
