"""The code for GPUs and NCCL, run on the stand-in in simulated_gpu/."""

import json
import os
import re
import runpy
import signal
import subprocess
import sys

import pytest
import simulated_gpu
from conftest import HUNG, REPOSITORY, find_program, python_with_pytorch, run, slow
from support.inference_commands import evaluate

from horovod_dpsgd.errors import escaped

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(bool(simulated_gpu.why_not()), reason=simulated_gpu.why_not() or "")]

COMPUTING = ("-m", "simulated_gpu.kernels")
KERNELS = simulated_gpu.HERE / "kernels.py"
GPU_PROGRAMS = find_program("gpu")
SCENES = (*COMPUTING, GPU_PROGRAMS / "scenes.py")


@pytest.fixture
def loaded_python(tmp_path_factory, monkeypatch):
    """Replaces conftest's, so that the fixtures `torchrun` and `mpirun` start learners with simulated GPUs."""
    monkeypatch.setenv("SIMULATED_FOLDER", str(tmp_path_factory.mktemp("nccl")))
    return python_with_pytorch("TESTS_SIMULATED_GPU")


def check_ended_in_order(done, learners):
    assert done.stdout.count("ended") == learners
    assert "is aborted" not in done.stderr and "leak" not in done.stderr, done.stderr


@pytest.mark.parametrize(
    ("learners", "scene"),
    [(4, "ddp"), (4, "sharded"), (2, "plain --host-each"), (2, "late"),
     (3, "nan,capture"), (2, "mixed_dtypes,registered,coded"), (1, "moments,slow_momentum,coding_thread")],
)  # fmt: skip
def test_scripts_follow_the_equation(torchrun, learners, scene, soak):
    check_ended_in_order(torchrun(learners, *SCENES, *scene.split()), learners)


def test_a_host_is_one_learner(torchrun, soak):
    ranks = 8 if soak else 4
    check_ended_in_order(torchrun(ranks, *SCENES, "hosts", "--two-hosts", env={"SIMULATED_GPUS": "8"}), ranks)


def test_learners_that_share_a_gpu_follow_it_too(torchrun):
    check_ended_in_order(torchrun(2, *SCENES, "plain", env={"SIMULATED_GPUS": "1"}), 2)


def test_weights_that_nobody_receives_block_neither_the_mean_nor_the_exit(torchrun):
    assert torchrun(2, *SCENES, "one_rank_has_sent").stdout.count("ended") == 2


def test_a_restarted_job_does_not_find_the_old_address_of_nccl(torchrun):
    assert torchrun(2, *SCENES, "restart", restarts=1).stdout.count("ended") == 2


def launches_of_damping(matrices):
    return 4.2 * matrices


def on_simulator(*arguments):
    command = [sys.executable, "-m", "simulated_gpu", sys.executable, *arguments]
    environment = os.environ | {"PYTHONPATH": simulated_gpu.environment()["PYTHONPATH"]}
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=HUNG).stdout


@pytest.mark.parametrize(
    ("model", "gpus", "launches", "passes", "memory"),
    [("resnet50", 8, 380, 15.5, 0.4), slow("gpt2", 8, 370, 13.5, 0.35), slow("gpt2", 1, 820, 40, 1),
     slow("lora-32", 8, 270, 18, 0.5), slow("llama-1b", 8, 570, 13.5, 0.35)],
)  # fmt: skip
def test_what_the_defaults_add_to_a_step(model, gpus, launches, passes, memory):
    row = json.loads(on_simulator("-m", "benchmarks.measurements.step_counts", model, "--gpus", str(gpus)))
    added = row["added"]
    assert added["launches"] <= launches and added["passes"] <= passes and row["memory"] <= memory, row
    assert row["codec"]["passes"] > 1 and row["damping"]["passes"] > 1, row
    # The rescaler reads its estimates in one of ten steps, and a check of the first steps may fall among them
    assert added["waits"] <= 0.2, row


POLLING = """
import ctypes, torch, simulated_gpu
earlier = torch.cuda.current_stream().record_event()
ctypes.CDLL(None).simulated_long_kernel()
later = torch.cuda.current_stream().record_event()
earlier.synchronize()
assert earlier.query() and not later.query() and simulated_gpu.count("long_waits") == 0
while not later.query():
    pass
print(simulated_gpu.count("long_waits"))
"""


def test_the_simulator_counts_a_host_that_polls_as_waiting():
    assert on_simulator("-c", POLLING) == "1\n"


def test_what_a_step_costs(torchrun, soak):
    costs = {row["case"]: row for row in map(json.loads, torchrun(2, GPU_PROGRAMS / "costs.py").stdout.splitlines())}
    peaks = {"float32": 2.25, "GradScaler": 2.25}
    if soak:
        peaks |= {"bfloat16": 2.25, "compressed": 1.25}
    for case, peak in peaks.items():
        cost = costs[case]
        assert cost["communicators"] == cost["nccl_kernels"] == 1, cost
        assert cost["launches"] <= 39 and cost["waits"] <= 1, cost
        assert peak - 0.25 < cost["peak"] <= peak, cost
        assert cost["peak_averaged"] <= peak + 1 and cost["to_host"] == 0, cost
    coded = costs["compression=64"]
    assert coded["peak"] <= 1 and coded["nccl_kernels"] == 1 and coded["waits"] == 0, coded
    if soak:
        assert costs["compression=16, rescaled"]["peak"] <= 1 and costs["as on eight hosts"]["peak"] <= 2
    more = {name: costs["rescaled"][name] - costs["float32"][name] for name in ("launches", "waits")}
    assert more["launches"] <= 10 + launches_of_damping(matrices=50) and more["waits"] <= 0.101, more
    assert costs["rescaled"]["peak"] <= costs["float32"]["peak"] + 0.02
    more = {name: costs["slow_momentum"][name] - costs["rescaled"][name] for name in ("peak", "waits")}
    assert more == {"peak": pytest.approx(0.5, abs=0.02), "waits": 0}  # the allocator rounds sizes up
    assert costs["slow_momentum"]["launches"] < costs["rescaled"]["launches"] + 50


def test_under_mpirun_a_learners_ranks_use_nccl_and_learners_put(mpirun):
    done = mpirun(4, GPU_PROGRAMS / "host_costs.py", "--nodes", "0011")
    cost = json.loads(done.stdout)
    assert cost["route"] == "one-sided MPI" and cost["nccl_kernels"] > 4, cost
    assert cost["waits"] <= 2 and cost["polls"] == 0, cost
    assert cost["to_host"] == pytest.approx(1, abs=0.01) and cost["sent"] == pytest.approx(1, abs=0.01), cost


def test_of_a_host_as_one_learner_only_the_compressed_messages_reach_host_memory(mpirun):
    done = mpirun(4, GPU_PROGRAMS / "host_costs.py", "--nodes", "0011", "--compression", 16)
    cost = json.loads(done.stdout)
    assert cost["sent"] == pytest.approx(1 / 30, rel=0.05), cost  # all signs
    assert cost["to_host"] < 1 / 8, cost  # with the rescaler's statistics, which are large beside such small tensors
    assert cost["nccl_kernels"] <= 10 and cost["launches"] < 950, cost
    # The rescaler reads its statistics in one of the four steps
    assert cost["waits"] <= 2.25 and cost["polls"] == 0, cost


def test_the_training_loop_all_reduces_during_the_backward_pass_with_the_result_of_cpus(mpirun, tmp_path):
    options = ["--max-steps=3", "--lr=0.5", "--set=ranks_per_learner=2", "--set=accumulate=2", "--set=weight_decay=0.1"]
    losses = []
    for device in ("cpu", "cuda"):
        done = mpirun(
            2, *COMPUTING, GPU_PROGRAMS / "overlap.py", *options, "--device", device, "--output", tmp_path / device
        )
        losses.append(json.loads((tmp_path / device / "result.json").read_text())["heldout"]["loss"])
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)
    # After the pass come the two buckets without a gradient, and the second gradient of `twice`
    assert f"order: last all-reduce twice all-reduce twice first all-reduce{3 * ' all-reduce'}\n" in done.stdout


@pytest.mark.parametrize(("fits", "chosen"), [(7, 32), slow(64, 64)])
def test_a_run_measures_its_link_by_nccl(torchrun, tmp_path, fits, chosen):
    """The task is the user's own, so the timed step includes the GPU's warm-up."""
    program = (*COMPUTING, find_program("counting_task.py"), "--device=cuda", "--max-steps=2", "--output", tmp_path)
    done = torchrun(4, *program, env={"FITS": str(fits), "RANKS_PER_HOST": "2", "WIDTH": "500"})
    assert "by NCCL" in done.stdout and f"--set compression={chosen} pins it" in done.stdout
    assert "is aborted" not in done.stderr
    sent = json.loads((tmp_path / "result.json").read_text())["bytes_sent_between_nodes_per_step"]
    assert sent == pytest.approx(5e5 / max(30, chosen), rel=0.1)


def test_hierarchical_averages_by_nccl_and_only_the_share_that_crosses_reaches_the_host(mpirun):
    done = mpirun(4, GPU_PROGRAMS / "host_costs.py", "--nodes", "0011", "--hierarchical")
    cost = json.loads(done.stdout)
    assert cost["route"] == "NCCL and one-sided MPI" and cost["waits"] == 0, cost
    assert cost["to_host"] == cost["sent"] == pytest.approx(1 / 4, abs=0.01), cost
    assert "is aborted" not in done.stderr


@pytest.mark.parametrize(
    ("launcher", "gpus", "route"),
    [
        ("mpirun", 4, "NCCL and one-sided MPI"),
        slow("torchrun", 4, "NCCL and gloo"),
        slow("mpirun", 1, "shared memory and one-sided MPI or all-reduce and one-sided MPI"),
    ],
)
def test_shares_cross_between_gpus(request, launcher, gpus, route, soak):
    placements = ("0011", "0001") if soak else ("0011",)
    program = (*COMPUTING, find_program("shares_cross.py"), "--device", "cuda", "--nodes", *placements)
    done = request.getfixturevalue(launcher)(4, *program, env={"SIMULATED_GPUS": str(gpus)})
    assert done.stdout.count(f"shares cross by {route}") == len(placements) and "is aborted" not in done.stderr


def test_under_mpirun_a_learners_ranks_follow_the_equation_with_and_without_nccl(mpirun):
    done = mpirun(4, *SCENES, "pairs")
    assert done.stdout.count("ended") == 4 and done.stderr.count("NCCL cannot connect") == 1
    assert done.stderr.count("is aborted") <= 2, "the first learner's communicator ends in order"


def test_an_asynchronous_learner_reserves_no_more_memory_than_a_synchronous_one(loaded_python, soak):
    printed = run([loaded_python, str(GPU_PROGRAMS / "coding_memory.py")], HUNG, 0).stdout
    assert 1 < max(map(float, printed.split())) <= 2.2


@pytest.mark.parametrize(
    ("mistake", "status", "message"),
    [("torch.cuda.set_device(0)", -signal.SIGABRT, "has also opened GPU 0"),
     ("with torch.cuda.stream(torch.cuda.Stream()): x.sum()", 1, "races with aten.ones"),
     ("x[torch.arange(2)] * torch.tensor(2); x + torch.ones(3)", 1, "same device: other of aten.add")],
)  # fmt: skip
def test_the_simulator_notices_mistakes(loaded_python, tmp_path, mistake, status, message):
    script = tmp_path / "script.py"
    script.write_text(f"import torch; torch.cuda.set_device(1); x = torch.ones(3, device='cuda')\n{mistake}")
    assert message in run([loaded_python, str(KERNELS), str(script)], HUNG, status).stderr


def test_weights_are_staged_through_main_memory_under_mpirun(mpirun, soak):
    options = ["--device", "cuda", "--nodes", "001" if soak else "01"]
    options += [] if soak else ["--topologies", "matching", "hierarchical"]
    assert "kept" in mpirun(3 if soak else 2, *COMPUTING, find_program("mixing_keeps_the_mean.py"), *options).stdout


def test_the_mean_of_two_equal_hosts_is_one_sided(mpirun):
    options = (40, "complete", 1031, "--device", "cuda", "--nodes", "0011")
    done = mpirun(4, *COMPUTING, find_program("no_torn_reads.py"), *options)
    assert "by shared memory and one-sided MPI, none torn or stale" in done.stdout and "not pinned" not in done.stderr


def test_the_doctor_names_the_way_and_the_memory(torchrun):
    printed = torchrun(2, *COMPUTING, "-m", "horovod_dpsgd.doctor", "--model-size", "15MB", "--compression", 1).stdout
    assert "by NCCL: 6 steps equal eq. 2" in printed
    assert 2 < float(re.search(r"([\d.]+) times the weights, on the GPU", printed)[1]) < 2.5


SMALL_LSTM = "model_options={layers: 1, cells: 8, bottleneck: null, states: 30, input: 6}"
SMALL = {"cv": (), "asr": ("--batch-size", 8, "--warmup", 0, "--set", SMALL_LSTM)}


@pytest.mark.parametrize(("area", "algo"), [slow("cv", "dpsgd"), ("cv", "ssgd"), ("asr", "dpsgd")])
def test_the_training_program_gives_the_loss_of_cpus(torchrun, tmp_path, area, algo, soak):
    losses = []
    for device in ("cpu", "cuda"):
        options = (
            "--algo",
            algo,
            "--synthetic",
            "--max-steps",
            4 if soak else 2,
            "--device",
            device,
            "--output",
            tmp_path / device,
        )
        torchrun(2, *COMPUTING, REPOSITORY / f"benchmarks/{area}/train.py", *options, *SMALL[area])
        losses.append(json.loads((tmp_path / device / "result.json").read_text())["heldout"]["loss"])
    assert losses[1] == pytest.approx(losses[0], abs=1e-5)


@pytest.mark.usefixtures("cache")
def test_whisper_has_the_scores_of_cpus_and_transcribes(torchrun, loaded_python, tmp_path, soak):
    pytest.importorskip("peft")
    from support.whisper import small_inputs

    model, corpus = small_inputs(tmp_path, soak)
    words = [REPOSITORY / "benchmarks/asr/train.py", "--recipe=fine-tune-whisper", f"--set=model=hf:{model}"]
    words += ["--data-dir", corpus, "--set=data_options.workers=0", "--batch-size=4", "--max-steps=2"]
    torchrun(2 if soak else 1, *COMPUTING, *words, "--device=cuda", "--output", tmp_path / "run")
    on_gpus = json.loads((tmp_path / "run/result.json").read_text())["heldout"]
    on_cpu = evaluate(tmp_path / "run", "--device=cpu")
    for key in ("loss", "error_percent", "character_error_percent"):
        assert on_gpus[key] == pytest.approx(on_cpu[key], rel=1e-4)
    command = [KERNELS, REPOSITORY / "benchmarks/inference/predict.py", tmp_path / "run", corpus / "cy/a.wav"]
    printed = run([loaded_python, *map(str, command), "--device=cuda"], HUNG, 0).stdout
    assert printed.partition(": ")[2].strip() == escaped(on_cpu["transcripts"][0]["hypothesis"])


@pytest.mark.parametrize(("device", "gpus"), [("cuda", "2"), ("cpu", "1")])
def test_frameworks_train_also_with_fewer_gpus_than_ranks(torchrun, tmp_path, device, gpus):
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    done = torchrun(2, *COMPUTING, GPU_PROGRAMS / "frameworks.py", device, tmp_path, env={"SIMULATED_GPUS": gpus})
    assert done.stdout.count("ended") == 2


def test_a_script_does_not_import_the_simulators_module_as_kernels(loaded_python, tmp_path):
    (tmp_path / "script.py").write_text("import importlib.util; print(importlib.util.find_spec('kernels'))")
    assert str(KERNELS) not in run([loaded_python, str(KERNELS), str(tmp_path / "script.py")], HUNG, 0).stdout


def test_an_elastic_job_follows_the_equation(loaded_python):
    command = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners", "2", str(KERNELS), str(SCENES[-1]), "plain"]
    assert run(command, HUNG, 0).stdout.count("ended") == 2


def elastic(python, ranks, *words):
    options = f"--learners 2 --ranks-per-learner {ranks} --max-restarts 0".split()
    return run([python, "-m", "horovod_dpsgd.elastic", *options, *map(str, words)], HUNG, 0)


def test_asynchronous_learners_keep_their_mean_and_approach_it(loaded_python, soak):
    done = elastic(
        loaded_python, 2 if soak else 1, KERNELS, "-m", "horovod_dpsgd.doctor", "--asynchronous", "--model-size", "1KB"
    )
    assert re.search(r"ok .* on cuda", done.stdout) and "is aborted" not in done.stderr


@pytest.mark.parametrize("mode", ["64, asynchronous", slow("64, two ranks"), "64, FSDP2, asynchronous"])
def test_only_messages_reach_the_host_in_an_elastic_step(loaded_python, mode):
    program = runpy.run_path(str(path := GPU_PROGRAMS / "elastic_costs.py"))
    done = elastic(loaded_python, program["MODES"][mode][0], path, mode, "--size=tiny", "--seconds=0.1", "--steps=5")
    for costs in program["by_learner"](done.stdout):
        assert 0 < costs["to_host"] <= 0.05 and costs["waits"] <= 4, costs


def test_a_newcomer_gets_coded_weights_from_a_gpu(loaded_python, tmp_path):
    keywords = '{"asynchronous": true, "compression": 64}'
    elastic(loaded_python, 1, KERNELS, find_program("elastic_quadratic.py"), tmp_path, "newcomer", keywords, "cuda")
