"""The output of the communication benchmarks, with tiny sizes.

Measured times are only checked to be positive.
"""

from __future__ import annotations

import json
import re
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from conftest import HUNG, REPOSITORY, python_with_pytorch, run

from benchmarks.comm import exchange, measurements, methods, report, step_overhead
from benchmarks.comm import run as run_all
from benchmarks.measurements.harness import loops, measure, models, output, shared_options, speed
from benchmarks.measurements.two_hosts import netns
from benchmarks.measurements.two_hosts.netns import why_not
from horovod_dpsgd import gossip
from horovod_dpsgd.job import connecting

COMM = REPOSITORY / "benchmarks" / "comm"


def lines(path, kind="row"):
    """The JSON lines of one kind in an output file."""
    return [line for line in map(json.loads, path.read_text().splitlines()) if line["kind"] == kind]


# Units and ratios


@pytest.mark.parametrize(("nbytes", "name"), [(1024, "1 KB"), (44 * 2**20, "44 MB"), (64, "64 B"), (4 * 2**20, "4 MB")])
def test_sizes_are_written_as_osu_does(nbytes, name):
    assert output.size_name(nbytes) == name


def test_durations():
    assert [output.duration(s) for s in (2.5, 0.9996, 0.0125, 3.4e-6)] == ["2.5 s", "1 s", "12.5 ms", "3.4 us"]


def test_csv_has_formats_by_column_and_empty_cells_for_what_is_missing():
    rows = [{"n": 2, "error": 0.12345}, {"n": 4, "error": None}, {"note": "a, b"}]
    assert output.csv_text(rows, error=".2f") == 'n,error,note\n2,0.12,\n4,,\n,,"a, b"\n'


def test_ratios_are_taken_turn_by_turn_between_the_slowest_learners():
    """The machine is three times slower in one turn. This affects both contenders, and cancels in their ratio."""
    slow_down = np.array([1.0, 3.0, 1.0])
    floor = measure.Times(np.array([1.0 * slow_down, 2.0 * slow_down]))  # two learners, three turns
    other = measure.Times(np.array([5.0 * slow_down, 4.0 * slow_down]))
    assert other.median == 5.0
    assert other.row(floor)["ratio_quartiles"] == [2.5, 2.5]


def test_contenders_take_rounds():
    order: list[str] = []
    stopwatch = measure.Stopwatch(connecting.connect(), rounds=3)
    times = stopwatch.compare({name: lambda name=name: order.append(name) for name in "ABC"}, calls=2, warm_up=1)
    assert "".join(order) == "ABC" + 3 * "AABBCC"
    assert all(found.seconds.shape == (1, 3) for found in times.values())


def test_a_spent_budget_leaves_three_rounds():
    stopwatch = measure.Stopwatch(connecting.connect(), rounds=100, budget=0.0)
    assert stopwatch.compare({"A": lambda: None})["A"].seconds.shape == (1, measure.MIN_ROUNDS)


# Command lines

WRONG = [
    (exchange, "--sizes 1KB,foo", "argument --sizes: 'foo' is not a size such as 64, 16KB or 1.5GB"),
    (exchange, "--sizes 2", "argument --sizes: '2' is too small for a weight, which takes 4 bytes"),
    (exchange, "--turns 0", "argument --turns: '0' is not a whole number of 1 or more"),
    (exchange, "--budget nan", "argument --budget: 'nan' is not a number of 0 or more"),
    (exchange, "--topology torus", "argument --topology: invalid choice: 'torus' (choose from "),
    (step_overhead, "--model nonsense", "argument --model: unknown model 'nonsense': gpt-small, mlp, mlp-large, mnist"),
    (
        step_overhead,
        "--compare --algos dpsgd,foo",
        "argument --algos: unknown 'foo': choose from 'floor', 'dpsgd', 'adpsgd', 'ssgd'",
    ),
    (step_overhead, "--compare --algos decent-dp", "decent-dp: decent-dp is not installed"),
    (step_overhead, "--compare --algos dpsgd,dpsgd", "argument --algos: 'dpsgd,dpsgd' has a name twice"),
    (step_overhead, "--num-iters -1", "argument --num-iters: '-1' is not a whole number of 1 or more"),
    (
        step_overhead,
        "--algo dpsgd --topology hierarchical --compression bfloat16",
        "--compression bfloat16: topology hierarchical exchanges no weights in bfloat16",
    ),
    (
        step_overhead,
        "--algo adpsgd --compression bfloat16",
        "--compression bfloat16 applies to dpsgd only, not to adpsgd",
    ),
    (speed, "--steps 1.5", "argument --steps: '1.5' is not a whole number of 1 or more"),
    (speed, "--output /dev/null/a/b", "--output /dev/null/a/b: Not a directory"),
    (
        speed,
        "--recipe nonesuch",
        "recipe 'nonesuch' cannot be read (No such file or directory); known here: ",
    ),
    (speed, "--accumulate 3", "accumulate 3 does not divide the 16 samples of a rank"),
]


@pytest.mark.parametrize(("script", "words", "error"), WRONG)
def test_what_cannot_be_measured_is_one_line_and_status_2(script, words, error, monkeypatch, capsys):
    name = f"{script.__name__.rpartition('.')[2]}.py"
    monkeypatch.setattr(sys, "argv", [name, *words.split()])
    with pytest.raises(SystemExit) as ended:
        script.main("nlp") if script is speed else script.main()
    said = capsys.readouterr()
    assert ended.value.code == 2
    assert said.out == ""
    assert len(said.err.splitlines()) == 1
    assert said.err.startswith(f"{name}: error: {error}")


@pytest.mark.mpi
@pytest.mark.parametrize("words", [["--algos", "dpsgd,foo"], ["--output", "/dev/null/out.jsonl"]])
def test_one_learner_says_it(mpirun, words):
    """Every learner finds the first error before MPI starts. Only learner 0 can find the second."""
    done = mpirun(2, COMM / "step_overhead.py", *words, status=2)
    assert done.stderr.count("step_overhead.py: error: ") == 1
    assert "Traceback" not in done.stderr
    assert done.stdout == ""


def test_every_option_of_gossip_is_that_of_the_exchange_that_is_timed():
    for topology, compression, kind, name in (
        ("matching", "none", gossip.HostMemoryExchange, "gossip exchange"),
        ("ring", "none", gossip.HostMemoryExchange, "gossip exchange (ring)"),
        ("matching", "bfloat16", gossip.HostMemoryExchange, "gossip exchange (matching, bfloat16)"),
        ("hierarchical", "none", gossip.NodeExchange, "gossip exchange (hierarchical)"),
    ):
        made = methods.make_exchange(connecting.connect(), torch.ones(1024), topology, compression)
        made.mix()
        assert (type(made), made.topology.name) == (kind, topology)
        assert shared_options.exchange_name(methods.GOSSIP, topology, compression) == name
        assert getattr(made, "compressed", False) == (compression != "none")
        made.close()


# Programs


@pytest.mark.mpi
def test_exchange_compares_all_methods_with_the_floor_at_the_sizes_that_fit(tmp_path, mpirun):
    file, n = tmp_path / "out.jsonl", 3  # one learner has no partner
    done = mpirun(n, COMM / "exchange.py", "--sizes", "1KB,64KB,999TB", "--turns", 3, "--no-horovod", "--output", file)
    names = [methods.FLOOR, methods.GOSSIP, methods.GET, methods.SEND, methods.MPI_ALL_REDUCE]
    assert [row["method"] for row in lines(file)] == 2 * names
    for row in lines(file):
        assert row["seconds"] > 0
        assert row["turns"] == 3
        assert (row["ratio"] == 1) == (row["method"] == methods.FLOOR)
    (about,) = lines(file, "run")
    assert about["learners"] == n
    assert about["command"].startswith(f"mpirun -np {n} python benchmarks/comm/exchange.py --sizes 1KB,64KB")
    assert "| 64 KB | gossip exchange" in done.stdout
    assert lines(file, "skipped")[0]["what"] == output.size_name(999 * 2**40)


@pytest.mark.mpi
def test_exchange_takes_any_topology_and_compression(tmp_path, mpirun):
    file, compression = tmp_path / "out.jsonl", "bfloat16"
    short = ["--sizes", "64KB", "--turns", 3, "--no-horovod", "--output", file]
    mpirun(3, COMM / "exchange.py", "--topology", "ring", "--compression", compression, *short)
    (row,) = [row for row in lines(file) if row["method"].startswith(methods.GOSSIP)]
    assert row["method"] == shared_options.exchange_name(methods.GOSSIP, "ring", compression)
    assert (row["topology"], row["compression"]) == ("ring", compression)


@pytest.mark.mpi
def test_horovod_is_measured_last(tmp_path, mpirun):
    pytest.importorskip("horovod")
    file = tmp_path / "out.jsonl"
    mpirun(2, COMM / "exchange.py", "--sizes", "1KB", "--turns", 3, "--output", file)
    assert [row["method"] for row in lines(file)][-2:] == [methods.FLOOR, methods.HOROVOD]


SHORT_STEPS = ["--batch-size", 2, "--num-warmup-batches", 1, "--num-batches-per-iter", 1, "--num-iters", 3]


@pytest.mark.mpi
@pytest.mark.parametrize("algo", ["local", "dpsgd"])
def test_steps_are_reported_in_the_lines_of_horovods_benchmark(mpirun, algo):
    model = ["--model", "squeezenet1_1", "--image-size", 64]
    done = mpirun(2, COMM / "step_overhead.py", *model, "--algo", algo, *SHORT_STEPS)
    assert f"# measuring 4 steps of squeezenet1_1 by {algo}, 1 not timed" in done.stderr
    assert re.search(r"^# the first step took .+s: about .+s to go$", done.stderr, re.MULTILINE)
    text = done.stdout
    for line in (
        r"Model: squeezenet1_1",
        r"Batch size: 2",
        r"Number of CPUs: 2",
        r"Iter #2: \d+\.\d img/sec per CPU",
        r"Img/sec per CPU: \d+\.\d \+-\d+\.\d",
        r"Total img/sec on 2 CPU\(s\): \d+\.\d \+-\d+\.\d",
    ):
        assert re.search(f"^{line}$", text, re.MULTILINE), text


@pytest.mark.mpi
def test_steps_of_every_algorithm_are_compared_with_local_ones_within_the_budget(tmp_path, mpirun):
    file = tmp_path / "out.jsonl"
    algos = ["floor", "dpsgd", "adpsgd", "script", "script-rescaled", "dpsgd-gloo", "ssgd-gloo", "ddp"]
    endless = ["--num-warmup-batches", 10**6, "--num-batches-per-iter", 10**6, "--num-iters", 10**6]
    command = ["--compare", "--model", "mlp", "--algos", ",".join(algos), *endless, "--budget", 0, "--output", file]
    told = mpirun(2, COMM / "step_overhead.py", *command).stderr
    assert f"# measuring {', '.join(algos)}\n" in told, "all alternate with each other"
    for row, algo in zip(lines(file), algos, strict=True):
        assert row["algo"] == algo
        assert min(row["seconds"], row["ratio"], row["ratio_to_alone"], row["background_cost"]) > 0
        assert row["turns"] == 3 and (row["exposed"] is None) == (algo in ("floor", "ddp"))


@pytest.mark.parametrize(
    ("steps", "local_steps", "fitted"), [(40, 1, (10, 10)), (39, 1, (9, 9)), (39, 5, (5, 5)), (0, 2, (2, 2))]
)
def test_rounds_are_shortened_to_the_budget_by_whole_exchanges(steps, local_steps, fitted):
    assert step_overhead.fit_to_budget(steps, 10, 10, local_steps) == fitted


@pytest.mark.mpi
def test_steps_take_any_topology_and_compression(tmp_path, mpirun):
    file = tmp_path / "out.jsonl"
    options = ["--topology", "ring", "--compression", "bfloat16", "--algos", "dpsgd,adpsgd"]
    command = ["--compare", "--model", "mlp", *options, *SHORT_STEPS, "--output", file]
    done = mpirun(2, COMM / "step_overhead.py", *command)
    exchanged = [(row["algo"], row["topology"], row["compression"]) for row in lines(file)]
    assert exchanged == [("dpsgd", "ring", "bfloat16"), ("adpsgd", "ring", "none")]
    assert "| dpsgd (ring, bfloat16) " in done.stdout
    assert "| adpsgd (ring) " in done.stdout


@pytest.mark.parametrize(
    ("script", "unit", "a_step", "words"),
    [
        ("cv/speed.py", "images", 100, "--recipe mnist --batch-size 100 --steps 5 --only"),
        ("nlp/speed.py", "tokens", 4 * 32, "--batch-size 4 --steps 1 --accumulate 2 --amp"),
        (
            "asr/speed.py",
            "frames",
            4 * 21,
            "--batch-size 4 --steps 2 --set model_options.layers=1 --set model_options.states=9",
        ),
    ],
)
def test_the_loop_is_compared_with_a_bare_one(tmp_path, script, unit, a_step, words):
    file = tmp_path / "out.jsonl"
    script = REPOSITORY / "benchmarks" / script
    done = run([python_with_pytorch(), str(script), *words.split(), "--turns", "3", "--output", str(file)], HUNG, 0)
    assert [row["loop"] for row in lines(file)] == ["bare PyTorch loop", "horovod_dpsgd's loop"]
    for row in lines(file):
        assert row["seconds"] > 0
        assert row[f"{unit}_per_second"] == pytest.approx(a_step / row["seconds"], rel=1e-3)
    assert f"| {unit}/s (quartiles) " in done.stdout


def test_making_batches_is_told_from_the_rest_of_a_step(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(loops.time, "perf_counter", lambda: clock[0])

    def batches(indices):
        for chosen in indices:
            clock[0] += 1
            yield (chosen,)

    timed = loops.Timed(SimpleNamespace(train_batches=batches))
    for _ in timed.task.train_batches(torch.arange(12).split(2)):
        clock[0] += 3
    assert timed.seconds == [4.0] * 4
    assert timed.data_share == 0.25


# run.py, which runs all benchmarks

two_hosts = pytest.mark.skipif(why_not() is not None, reason=why_not() or "")


def test_every_job_has_a_name_of_its_own_and_a_command_without_this_folder():
    everything = measurements.all_jobs()
    assert len({job.name for job in everything}) == len(everything)
    assert all(str(REPOSITORY) not in job.shown() for job in everything)


@pytest.mark.mpi
def test_run_measures_what_is_missing_and_writes_tables(tmp_path):
    command = [python_with_pytorch(), str(COMM / "run.py"), "--quick", "--runs", str(tmp_path), "--only", "exchange-n2"]
    assert "benchmarks/comm/exchange.py" in run(command, HUNG, 0).stdout
    results = tmp_path / "comm-quick" / "results"
    text = (results / "exchange.md").read_text()
    assert "| 1 MB" in text
    assert "Machine: " in text
    assert f"Code: {lines(tmp_path / 'comm-quick' / 'exchange-n2.jsonl', 'run')[0]['git']}" in text
    assert str(REPOSITORY) not in text
    assert "* step-n2: not yet" in (results / "steps.md").read_text()
    assert "exchange-n2: done before" in run(command, HUNG, 0).stdout


@pytest.mark.mpi
@two_hosts
@pytest.mark.slow
def test_run_measures_time_and_bytes_between_the_hosts_it_is_given(tmp_path):
    """The hosts are emulated, but run.py treats them as real ones, since it is started on one of them."""
    world = [sys.executable, "-m", "benchmarks.measurements.two_hosts", "--timeout", str(HUNG)]
    command = ["--hosts", "host1:1,host2:1", "--quick", "--runs", str(tmp_path), "--only", "exchange-two-hosts"]
    run([*world, python_with_pytorch(), str(COMM / "run.py"), *command], HUNG, 0)
    folder = tmp_path / "comm-hosts-quick"
    (about,) = lines(folder / "exchange-two-hosts.jsonl", "run")
    assert (about["learners"], about["nodes"], about["emulated_hosts"], about["threads"]) == (2, 2, True, 1)
    rows = reversed(lines(folder / "exchange-two-hosts.jsonl"))  # the first floor counts: Horovod's thread sends, too
    sent = {row["method"]: row["sent"] for row in rows if row["bytes"] == 2**20}
    assert sent[methods.FLOOR] < 0.1
    assert 1 <= sent[methods.GOSSIP] < 1.2  # both learners send their weights once
    assert "## 2 learners, hosts host1:1,host2:1\n" in (folder / "results" / "exchange.md").read_text()


@pytest.mark.mpi
@two_hosts
def test_transports_are_compared_in_one_run_and_send_the_model_once(tmp_path):
    file, model_bytes = tmp_path / "transports.jsonl", models.parameter_bytes("mnist")
    script = [python_with_pytorch(), str(COMM / "transports.py"), "--models", "mnist", "--turns", "1"]
    done = run([*netns.mpirun(2, "-"), *script, "--output", str(file)], HUNG, 0)
    rows = lines(file)
    assert [row["transport"] for row in rows] == ["messages", "one-sided", "all-reduce"]
    assert all(0.95 < row["sent"][0] / model_bytes < 1.1 for row in rows), rows
    assert rows[1]["ratios"] == pytest.approx([rows[1]["seconds"][0] / rows[2]["seconds"][0]], rel=1e-3)
    assert done.stdout.count("| mnist ") == 3


@pytest.mark.mpi
@two_hosts
def test_crossings_count_the_sleep_of_a_step_in_latencies(tmp_path):
    file, options = tmp_path / "network.jsonl", ["--sizes", "6KB", "--turns", "1", "--step", "10", "--latency", "5"]
    script = [python_with_pytorch(), str(COMM / "network.py"), *options, "--output", str(file)]
    assert run([*netns.mpirun(2, "-"), *script], HUNG, 0).stdout.count("| 6 KB ") == 2
    assert [row["transport"] for row in lines(file)] == ["messages", "one-sided"]
    for row in lines(file):
        assert 2 <= row["crossings"][0] == pytest.approx(row["seconds"][0] / 0.005, rel=1e-3)


def test_real_hosts_are_for_what_is_measured_between_hosts_and_have_no_limit():
    here = [job for job in measurements.all_jobs() if (job.link, job.learners) == (measurements.FAST_LINK, 2)]
    there = measurements.jobs_between("node1:1,node2:1")
    assert [job.script for job in there] == [job.script for job in here]
    for job in there:
        command = job.command()
        assert command[command.index("-np") :][:4:3] == ["-np", "node1:1,node2:1"]
        assert not {"benchmarks.measurements.two_hosts", "--rate"} & set(command)
    assert len({job.name for job in there}) == len(there)


ABOUT = {"kind": "run", "machine": "a machine", "date": "-", "git": "-", "versions": {}, "learners": 2}


def step(**values):
    """A row of step_overhead.py."""
    found = {"kind": "row", "algo": "dpsgd", "nodes": 1, "seconds": 0.0123, "turns": 3, "exposed": 0.001}
    return found | {"ratio": 1.23, "ratio_quartiles": [1.0, 2.0], "ratio_to_alone": 1.45, "local_alone": 0.01} | values


def test_committed_lines_are_begun_with_and_the_tables_made_of_them(tmp_path, monkeypatch, capsys):
    """The folder of runs is empty, and the folder of tables has committed measurements in raw/."""
    raw = tmp_path / "tables" / "raw"
    raw.mkdir(parents=True)
    (raw / "step-n2.jsonl").write_text(f"{json.dumps(ABOUT)}\n{json.dumps(step())}\n")
    command = ["run.py", "--runs", str(tmp_path / "runs"), "--results", str(raw.parent)]
    monkeypatch.setattr(sys, "argv", [*command, "--only", "step-n2"])
    run_all.main()
    assert "step-n2: done before" in capsys.readouterr().out
    assert "| 1.230 " in (raw.parent / "steps.md").read_text()
    own = tmp_path / "runs" / "comm" / "step-n2.jsonl"
    own.write_text(own.read_text().replace("1.23", "4.56"))  # a new measurement replaces the old one
    (own.parent / "gone.jsonl").write_text("")  # of a measurement that is no longer made
    monkeypatch.setattr(sys, "argv", [*command, "--report"])
    run_all.main()
    assert "| 4.560 " in (raw.parent / "steps.md").read_text()
    assert [file.read_text() for file in raw.iterdir()] == [own.read_text()]


def test_steps_are_compared_with_local_ones_that_no_thread_slows_down():
    """Where an algorithm leaves a thread running, the local steps beside it are not those of one alone."""
    one, two = (job for job in measurements.all_jobs() if job.name in ("step-n2", "step-two-hosts-1gbit"))
    here = output.Lines(one.name, ABOUT, [step(), step(algo="ssgd")])
    between = output.Lines(two.name, ABOUT, [step(nodes=2)])
    rows = [
        [cell.strip() for cell in line.split("|")[1:-1]]
        for line in report.steps({one: here, two: between}).splitlines()
    ]
    assert ["step by", "one host", "two hosts, 1gbit"] in rows
    assert ["DPSGD, by MPI", "1.230 (1.000 - 2.000)", "1.45"] in rows
    assert ["SSGD: Horovod, by MPI", "1.45", "-"] in rows
    assert ["one without communication takes", "10 ms", "10 ms"] in rows


def test_a_measurement_that_fails_leaves_what_was_measured_before_and_is_made_again(tmp_path, monkeypatch, capsys):
    """The fake job writes a row and ends with `status`: first it fails, then it succeeds, then it fails again."""
    status = 0

    def measure(command, env, check):
        with open(command[command.index("--output") + 1], "w") as file:
            file.writelines(f"{json.dumps(line)}\n" for line in (ABOUT, step(seconds=0.0123 * (1 + status))))
        return SimpleNamespace(returncode=status)

    monkeypatch.setattr(run_all, "subprocess", SimpleNamespace(run=measure))
    command = ["run.py", "--runs", str(tmp_path), "--only", "step-n2"]
    kept, raw = (tmp_path / "comm" / place / "step-n2.jsonl" for place in (".", "results/raw"))

    def run(*words):
        monkeypatch.setattr(sys, "argv", [*command, *words])
        run_all.main()

    status = 9
    with pytest.raises(SystemExit, match="these failed: step-n2"):
        run()
    assert '"kind": "row"' not in kept.read_text() and "failed with status 9" in kept.read_text()
    status = 0
    run()
    good = kept.read_text()
    assert "done before" not in capsys.readouterr().out and good.count('"kind": "row"') == 1
    status = 9
    with pytest.raises(SystemExit, match="these failed: step-n2"):
        run("--again")
    assert kept.read_text() == raw.read_text() == good


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--hosts node1:2,node2:2", "argument --hosts: 'node1:2,node2:2' is not two hosts with a learner each"),
        ("--hosts node1", "argument --hosts: 'node1' is not two hosts"),
        ("--only nothing", "no measurement is called nothing (--list names them)"),
    ],
)
def test_run_says_what_it_cannot_do_in_one_line(words, error, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["run.py", *words.split()])
    with pytest.raises(SystemExit) as ended:
        run_all.main()
    assert ended.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"run.py: error: {error}")
