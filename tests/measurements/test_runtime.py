"""The model of step time: its formulas, its simulations, its fits to synthetic measurements, and its command."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

import numpy as np
import pytest
from conftest import HUNG, REPOSITORY, find_program, python_with_pytorch, run

from benchmarks.runtime import __main__ as command
from benchmarks.runtime import (
    consensus,
    costs,
    fit,
    idling,
    mixing_speed,
    predict,
    spread_of_delay,
    step_times,
    validate,
)
from benchmarks.runtime.costs import Cost
from benchmarks.runtime.idling import Times
from benchmarks.runtime.step_times import Cluster, Method, NodeCost, step_seconds
from horovod_dpsgd import topology
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import TOPOLOGIES
from measurements.programs.runtime_of_another_topology import Alternating

RAW = REPOSITORY / "results" / "runtime" / "raw" / "comm"
MB = 1e6
IDEAL = Cluster(
    1, 1, NodeCost(Cost(0.0, 1e-10)), NodeCost(Cost(0.0, 1e-10), shape="ring"), Cost(1e-5, 1e-8), Cost(1e-5, 1e-8)
)
SLOWED = Cluster(
    per_node=2, cores=1, mixing=NodeCost(Cost(0.025, 2e-9), 2.0),
    node_all_reduce=NodeCost(Cost(0.05, 1e-9), 2.0, "tree"),
    link=Cost(0.2, 1e-8), link_all_reduce=Cost(0.1, 8e-9),
    negotiation_seconds=0.5, cpu_seconds_per_byte=1e-9, background=1.5, overlap=0.25,
)  # fmt: skip
names = pytest.mark.parametrize("name", TOPOLOGIES)


# Messages


@pytest.mark.parametrize("n", [2, 3, 8, 64])
def test_a_ring_all_reduce_is_counted_hop_by_hop(n):
    """Each of n pieces takes n - 1 steps around the ring to be summed, and n - 1 more to reach all learners."""
    cost = Cost(1e-5, 1e-9)
    hops = sum(cost.seconds(44 * MB / n) for _ in range(2 * (n - 1)))
    assert cost.seconds(44 * MB, *costs.traffic("ring", n)) == pytest.approx(hops)


def test_a_tree_beats_a_ring_where_messages_are_short_and_not_where_they_are_long():
    cost = Cost(1e-5, 1e-9)
    sizes = (1e3, 1e9)
    ring, tree = ([cost.seconds(size, *costs.traffic(shape, 1024)) for size in sizes] for shape in ("ring", "tree"))
    assert tree[0] < ring[0] / 50
    assert tree[1] == pytest.approx(ring[1], rel=0.02)


@pytest.mark.parametrize("name", [name for name in TOPOLOGIES if name not in ("complete", "hierarchical")])  # see below
@pytest.mark.parametrize(("n", "per_node"), [(2, 1), (5, 1), (8, 1), (8, 2), (8, 8), (16, 4), (12, 4)])
def test_link_loads_are_those_of_the_topology_s_own_partners(name, n, per_node):
    node_of = [rank // per_node for rank in range(n)]
    made = topology.create(name, n, node_of=node_of)
    phases = len(costs.link_loads(name, n, per_node))
    every = 3000 if TOPOLOGIES[name].relabelled else phases
    sent = np.zeros(phases)
    for step in range(every):
        across = [node_of[k] != node_of[rank] for rank in range(n) for k in made.partners(step, rank)]
        sent[step % phases] += sum(across) / (node_of[-1] + 1)
    whole = name == "exponential" and n & (n - 1)  # some learners have no partner: the model is an upper bound
    measured, modelled = sent / (every / phases), np.array(costs.link_loads(name, n, per_node))
    assert (measured <= modelled + 1e-9).all() if whole else measured == pytest.approx(modelled, rel=0.03)


def test_nothing_crosses_a_node_that_holds_all_and_unknown_topologies_are_named():
    assert all(costs.link_loads(name, 8, 8) == [0.0] for name in TOPOLOGIES)
    assert costs.link_loads("hierarchical", 64, 8) == [1.0]
    assert costs.link_loads("complete", 64, 8) == [2 * 63 / 64]
    with pytest.raises(ValueError, match="'torus'"):
        costs.link_loads("torus", 8, 2)


# A step


def test_a_step_is_what_computing_and_moving_take_whichever_is_longer():
    size, method = 100 * MB, Method("dpsgd", "matching")
    mix = 1e-10 * size
    assert step_seconds(IDEAL, method, 5.0, size, 64) == pytest.approx(5.0 + mix)
    assert step_seconds(IDEAL, method, 0.1, size, 64) == pytest.approx(1e-5 + 1.0 + mix)
    assert step_seconds(IDEAL, Method("adpsgd", "matching"), 0.1, size, 64) == pytest.approx(0.1 + mix)
    exposed = 2 * 63 * 1e-5 + 2 * 63 / 64 - 2 / 3 * 0.1  # the ring all-reduce beyond the backward pass
    assert step_seconds(IDEAL, Method("ssgd", "ring"), 0.1, size, 64) == pytest.approx(0.1 + exposed)


def test_all_that_slows_steps_is_counted():
    """Four learners have 75 MB of weights each.

    With random partners a node sends 100 MB, and its two learners share the work of driving these messages.
    """

    def seconds(algo, by, compute, n=4):
        return step_seconds(SLOWED, Method(algo, by), compute, 75 * MB, n)

    begin, average = 4 * 0.025, 2 * 0.15  # two learners share a core
    assert seconds("dpsgd", "matching", 2.0) == pytest.approx(2.0 + 0.1 + begin + average)
    assert seconds("dpsgd", "matching", 1.0) == pytest.approx(0.2 + 1.0 + begin + average)
    assert seconds("dpsgd", "ring", 2.0) == pytest.approx(2.0 + 0.15 + begin + 2 * average)
    assert seconds("dpsgd", "hierarchical", 2.0, n=2) == pytest.approx(2.0 + begin + 1.5 * average)
    assert seconds("adpsgd", "matching", 2.0) == pytest.approx(2.0 + 0.1 + begin + average)
    # Half the averages are skipped, as steps take 0.6 s and messages 1.2 s
    assert seconds("adpsgd", "matching", 0.2) == pytest.approx(0.2 + 0.1 / 2 + begin + average)
    between_nodes, inside = 0.5 + 6 * 0.1 + 1.5 * 0.6, 2 * 4 * 0.05 + 2 * 0.075
    assert seconds("ssgd", "ring", 2.0) == pytest.approx(1.5 * 2.0 + 0.75 * between_nodes)
    assert seconds("ssgd", "ring", 2.0, n=2) == pytest.approx(1.5 * 2.0 + 0.75 * inside)


def test_random_delays_are_waited_for_and_are_no_loss_of_efficiency_where_one_alone_has_them():
    methods = [Method("ssgd", "ring"), Method("dpsgd", "matching"), Method("adpsgd", "matching")]
    found = predict.predict(SLOWED, methods, 2.0, 75 * 10**6, (1, 4), jitter=0.5)
    slowest = 1 + 1 / 2 + 1 / 3 + 1 / 4
    partners = idling.mean_step("matching", 4, 1.0 / 2.1, Times(2.1, transfer=1.2, mix=0.4), per_node=2)
    expected = [3.0, 4.5 + slowest, 3.0, partners, 3.0, 3.0 + 0.1 + 0.4]
    assert [each.step_seconds for each in found] == pytest.approx(expected)
    assert [each.efficiency for each in found] == pytest.approx([3.0 / seconds for seconds in expected])


@pytest.mark.parametrize("method", step_times.METHODS, ids=lambda method: method.name)
def test_one_learner_alone_waits_for_nobody(method):
    assert step_seconds(IDEAL, method, 0.25, MB, 1) == 0.25
    assert step_seconds(IDEAL, method, 0.25, MB, 1, jitter=0.2) == pytest.approx(0.3)


def test_pairs_cost_the_same_however_many_learners_and_rings_of_messages_do_not():
    methods = Method("dpsgd", "matching"), Method("ssgd", "ring")
    pair, ring = ([step_seconds(IDEAL, method, 0.1, MB, n) for n in (2, 64, 4096)] for method in methods)
    assert pair[0] == pytest.approx(pair[1]) == pytest.approx(pair[2])
    assert ring[2] > ring[0] + 4000 * 1e-5 - 0.1


def test_a_network_slower_than_the_steps_has_averages_skipped():
    method = Method("adpsgd", "matching")
    assert step_times.averages_done(IDEAL, method, 2.0, 100 * MB, 64) == 1
    assert step_times.averages_done(IDEAL, method, 0.25, 100 * MB, 64) == pytest.approx(0.25, rel=1e-3)
    assert step_times.averages_done(IDEAL, Method("dpsgd", "matching"), 0.25, 100 * MB, 64) == 1


def test_learners_that_share_a_core_take_turns():
    shared = NodeCost(Cost(1e-4, 1e-9), exponent=1.5)
    assert shared.crowded(2, 2) == Cost(1e-4, 1e-9)
    assert shared.crowded(8, 2).start == pytest.approx(8e-4)
    assert shared.crowded(8, 2).per_byte == pytest.approx(4e-9)


# Waiting


def test_the_longest_of_n_exponentials_has_the_harmonic_number_as_its_mean():
    drawn = np.random.default_rng(0).exponential(size=(20_000, 16)).max(axis=1)
    assert idling.slowest_of(16, 1.0) - 1 == pytest.approx(drawn.mean(), rel=0.02)


@names
def test_without_jitter_the_simulation_is_the_formula(name):
    times = Times(1.0, transfer=0.7, mix=0.05)
    assert idling.mean_step(name, 8, 0.0, times, per_node=2, steps=20) == pytest.approx(1.05)
    late = Times(1.0, transfer=1.7, mix=0.05)
    assert idling.mean_step(name, 8, 0.0, late, per_node=2, steps=20) == pytest.approx(1.75)


@pytest.mark.parametrize("sigma", [0.1, 0.5, 1.0])
def test_matchings_wait_more_than_nobody_less_than_all_and_less_than_the_bound(sigma):
    for n in (2, 16, 256):
        simulated = idling.mean_step("matching", n, sigma, Times(1.0), steps=400)
        assert (1 + sigma) * 0.97 < simulated < min(idling.slowest_of(n, sigma), idling.matching_bound(sigma))
    assert simulated < idling.mean_step("complete", 256, sigma, Times(1.0), steps=400)


def test_learners_of_one_node_wait_for_the_slowest_where_they_divide_the_averaging():
    paced = idling.mean_step("hierarchical", 4, 0.5, Times(1.0), steps=20_000)
    assert paced == pytest.approx(idling.slowest_of(4, 0.5), rel=0.01)


def test_a_lasting_delay_sets_the_pace_of_all_who_mix():
    computing = np.ones(8)
    computing[3] = 4.0
    ends = list(idling.ends_of_steps("matching", 8, 1, Times(1.0), [computing] * 200, np.random.default_rng(0)))
    assert np.mean(ends[-1] - ends[100]) / 99 == pytest.approx(4.0, rel=0.02)


def test_a_delay_reaches_others_one_computation_weaker_and_a_short_one_reaches_nobody():
    late = spread_of_delay.simulated("matching", 16, 0.9, steps=12, runs=3)
    assert np.sum(late > 1e-9, axis=2) == pytest.approx(1)
    late = spread_of_delay.simulated("matching", 16, 3.0, steps=12, runs=3)
    assert {round(each, 6) for each in late.ravel()} == {0.0, 1.0, 2.0, 3.0}


def test_the_mean_field_formula_is_what_the_simulation_shows():
    shares = spread_of_delay.mean_field(64, 3, 16)
    late = spread_of_delay.simulated("matching", 64, 4.0, 16, runs=150)
    for wave in (1, 2, 3):
        assert spread_of_delay.share_late(late, 4.0 - wave) == pytest.approx(shares[wave], abs=0.06)


# Mixing


@names
@pytest.mark.parametrize("n", [1, 2, 3, 4, 5, 8, 16, 24])
def test_contractions_are_those_of_the_topology_s_matrices(name, n):
    for per_node in (1, 4):
        made = topology.create(name, n, node_of=[rank // per_node for rank in range(n)])
        assert mixing_speed.contraction(name, n, per_node) == pytest.approx(made.consensus_contraction(), abs=1e-9)


@names
def test_noise_spreads_as_far_as_it_is_seen_to(name):
    made = topology.create(name, 16, seed=1, node_of=[rank // 4 for rank in range(16)])
    seen = mixing_speed.simulated_spread(made, steps=200, coordinates=256)
    assert mixing_speed.spread(name, 16, per_node=4) == pytest.approx(seen, rel=0.06)


def test_thousands_of_learners_need_no_matrix():
    assert mixing_speed.contraction("matching", 4096) == pytest.approx(0.5 - 0.5 / 4095)
    assert mixing_speed.spectral_gap("ring", 4096) == pytest.approx(1 - (1 + 2 * np.cos(2 * np.pi / 4096)) / 3)
    assert mixing_speed.spread("ring", 4096) > 100 * mixing_speed.spread("matching", 4096) / 2
    with pytest.raises(ValueError, match="no closed form for exponential of 3000 learners"):
        mixing_speed.contraction("exponential", 3000)


# A topology that the model has no formula for


def test_a_new_topology_is_worked_out_from_its_partners(monkeypatch):
    monkeypatch.setitem(TOPOLOGIES, "alternating", Alternating)
    assert costs.link_loads("alternating", 8, 2) == [0.0, 2.0]
    method, matching = Method("dpsgd", "alternating"), Method("dpsgd", "matching")
    assert step_seconds(IDEAL, method, 0.1, MB, 1024) == step_seconds(IDEAL, matching, 0.1, MB, 1024)  # one partner
    waits = idling.mean_step("alternating", 16, 0.5, Times(1.0))
    assert 1.5 < waits < idling.slowest_of(16, 0.5)
    assert mixing_speed.contraction("alternating", 8) == pytest.approx(Alternating(8).consensus_contraction())
    with pytest.raises(ValueError, match=r"no closed form for alternating in mixing_speed\.py"):
        mixing_speed.spread("alternating", 512)


@pytest.mark.parametrize("name", ["matching", "random-ring", "exponential"])
def test_partners_asked_one_by_one_are_waited_for_as_in_bulk(name, monkeypatch):
    monkeypatch.setitem(TOPOLOGIES, "unknown", TOPOLOGIES[name])
    asked, in_bulk = (idling.mean_step(each, 7, 1.0, Times(1.0, transfer=1.5), 3) for each in ("unknown", name))
    assert asked == pytest.approx(in_bulk, rel=0.02)


def test_tables_go_on_without_what_a_new_topology_lacks(tmp_path, monkeypatch):
    monkeypatch.setitem(TOPOLOGIES, "alternating", Alternating)
    monkeypatch.setattr(sys, "argv", ["runtime", "mixing", "--learners", "256,512", "--output", str(tmp_path)])
    command.main()
    text = (tmp_path / "mixing.md").read_text()
    assert "Not shown: no closed form for alternating in mixing_speed.py" in text
    header, _, few, many = ([cell.strip() for cell in line.split("|")] for line in text.splitlines() if "|" in line)
    lacking = header.index("alternating")
    assert [few[lacking] == "-", many[lacking] == "-"] == [False, True]
    assert "-" not in many[:lacking]


def test_a_new_topology_can_be_predicted(tmp_path):
    words = f"predict --measurements {RAW} --compute 0.3 --learners 2,64 --link 25gbit --topology alternating"
    program = [python_with_pytorch(), str(find_program("runtime_of_another_topology.py"))]
    assert "| DPSGD, alternating |" in run([*program, *words.split(), "--output", str(tmp_path)], HUNG, 0).stdout


# Fitting


def lines_of(rows, name="exchange-n2", **about):
    said = {"bench": "exchange", "machine": "CPU, 2 cores, 1 GiB", "learners": 2, "nodes": 1}
    return fit.Lines(name, said | about, rows)


def timings(method, start, per_byte, n, exponent=1.0, hops=1.0, times=1.0):
    crowd = max(1.0, n / 2)
    first, each = hops * start * crowd**exponent, times * crowd * per_byte
    sizes = (2**10, 2**16, 2**20, 2**24)
    return [{"method": method, "learners": n, "bytes": size, "seconds": first + size * each} for size in sizes]


def test_a_fit_gives_back_the_numbers_that_made_the_measurements():
    rows = [row for n in (2, 4, 16) for row in timings(fit.GOSSIP, 1e-4, 2e-10, n, exponent=1.5)]
    shared = fit.on_one_node(rows, cores=2)
    assert (shared.cost.start, shared.cost.per_byte, shared.exponent) == pytest.approx((1e-4, 2e-10, 1.5))
    rows = [row for n in (2, 4, 16) for row in timings(fit.HOROVOD, 1e-4, 2e-10, n, 1.0, *costs.traffic("tree", n))]
    shared = fit.on_one_node(rows, cores=2)
    assert shared.shape == "tree"
    assert (shared.cost.start, shared.cost.per_byte) == pytest.approx((1e-4, 2e-10))


def test_costs_are_never_negative():
    times = np.array([3e-3, 2e-3, 1e-3])
    assert min(fit.least_squares(np.ones(3), np.array([1e3, 1e4, 1e5]), times)) >= 0
    assert min(fit.least_squares(np.ones(3), np.array([1e3, 1e4, 1e5]), np.array([1e-9, 1e-3, 1.0]))) >= 0


def test_a_cluster_is_fitted_and_says_what_it_assumes():
    inside = lines_of(timings(fit.GOSSIP, 1e-4, 2e-10, 2) + timings(fit.MPI_ALL_REDUCE, 1e-4, 4e-10, 2, hops=2.0))
    away = lines_of(timings(fit.GOSSIP, 2e-4, 8e-9, 2) + timings(fit.MPI_ALL_REDUCE, 5e-5, 8e-9, 2, hops=2.0),
                    "exchange-two-hosts-1gbit", nodes=2)  # fmt: skip
    fitted = fit.cluster([inside, away], per_node=4)
    assert fitted.cluster.link.per_byte == pytest.approx(8e-9)
    assert fitted.cluster.link_all_reduce.start == pytest.approx(5e-5)
    assert any("Horovod was not measured" in each for each in fitted.assumed)
    with pytest.raises(UserError, match=r"no exchange over a link 'infiniband' was measured, .*; measured: '1gbit'"):
        fit.cluster([inside, away], 4, "infiniband")
    with pytest.raises(UserError, match="no exchange between real hosts was measured"):
        fit.cluster([inside], 4)


def test_what_communication_takes_from_computation_is_fitted_on_steps_and_messages():
    inside = lines_of(timings(fit.GOSSIP, 1e-4, 2e-10, 2) + timings(fit.HOROVOD, 1e-4, 4e-10, 2, hops=2.0))
    by_mpi, by_horovod = (timings(fit.MPI_ALL_REDUCE, 1e-4, 8e-9, 2, hops=2.0),
                          timings(fit.HOROVOD, 5e-4, 8e-9, 2, hops=2.0))  # fmt: skip
    away = lines_of(timings(fit.GOSSIP, 2e-4, 8e-9, 2) + by_mpi + by_horovod, "exchange-two-hosts-1gbit", nodes=2)
    all_reduce = 2e-4 + 4e-10 * fit.parameter_bytes("resnet18")
    step = {"algo": "ssgd", "model": "resnet18", "learners": 2, "nodes": 1, "local_beside": 1.0}
    step |= {"background_cost": 1.4, "exposed": 0.75 * all_reduce}
    driven = {"algo": "dpsgd", "model": "resnet18", "learners": 2, "seconds": 1.5, "exposed": 0.2, "local_alone": 1.0}
    between = lines_of([driven], "step-two-hosts-1gbit", bench="step_overhead", nodes=2)
    found = fit.cluster([inside, away, lines_of([step], bench="step_overhead"), between], per_node=1).cluster
    assert (found.background, found.overlap) == pytest.approx((1.4, 0.25))
    sent_and_received = 2 * fit.parameter_bytes("resnet18")
    assert found.cpu_seconds_per_byte == pytest.approx(0.3 / sent_and_received)
    assert found.negotiation_seconds == pytest.approx(2 * 4e-4)


def test_what_was_measured_here_is_predicted():
    """The bounds are loose: they detect a wrong formula, not a slow machine."""
    compared = validate.compare(fit.read(RAW))
    gossip = [each for each in compared if each.group == f"{fit.GOSSIP}, one host" and each.nbytes >= MB]
    assert np.median([abs(each.errors[0]) for each in gossip]) < 0.25
    whole = {each.group for each in compared if "from the local step" in each.group}
    assert len(whole) == 12
    for group in whole:
        errors = [abs(each.errors[0]) for each in compared if each.group == group]
        assert np.median(errors) < (0.15 if group.endswith("beside") else 0.3), group


# The command


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("predict --compute 0.2", "the following arguments are required: --measurements"),
        ("predict --measurements {empty} --compute 0.2", "holds no measurements"),
        ("predict --measurements {raw} --compute 0", "argument --compute: '0' must be above 0"),
        ("predict --measurements {raw} --compute 0.2 --learners 64..2", "'64..2' is not numbers of learners"),
        ("predict --measurements {raw} --compute 0.2 --learners 1,2", "'1,2' is not numbers of learners"),
        ("predict --measurements {raw} --compute 0.2 --link fast", "no exchange over a link 'fast' was measured"),
        ("predict --measurements {raw} --compute 0.2", "no exchange between real hosts was measured: give --link RATE"),
        ("predict --measurements {raw} --compute 0.2 --link 1gbit --per-node 8", "--per-node 8: a host has 2 cores"),
        ("mixing --learners 3000", "no closed form"),
    ],
)
def test_what_cannot_be_asked_is_one_line(words, line, tmp_path, monkeypatch, capsys):
    words = words.format(empty=tmp_path, raw=RAW).split()
    monkeypatch.setattr(sys, "argv", ["benchmarks.runtime", *words])
    with pytest.raises(SystemExit) as ended:
        command.main()
    said = capsys.readouterr().err
    assert ended.value.code == 2
    assert line in said and said.count("\n") == 1


def test_a_prediction_is_a_table_a_csv_and_a_plot(tmp_path, monkeypatch, capsys):
    words = (
        f"predict --measurements {RAW} --compute 0.3 --learners 2,16 --link 25gbit --jitter 0.2 --per-node 8 --cores 8"
    )
    monkeypatch.setattr(sys, "argv", ["benchmarks.runtime", *words.split(), "--output", str(tmp_path)])
    command.main()
    assert "assumed: a link of 25gbit" in capsys.readouterr().out
    rows = (tmp_path / "prediction.csv").read_text().splitlines()
    assert len(rows) == 1 + 2 * 2 * len(step_times.METHODS)
    assert rows[0] == "algorithm,learners,nodes,jitter,step_seconds,efficiency,averages"
    for file in ("prediction.png", "prediction.svg"):
        assert (tmp_path / file).stat().st_size > 10_000


def test_learners_are_powers_of_two_or_named():
    assert command.numbers_of_learners("2..64") == (2, 4, 8, 16, 32, 64)
    assert command.numbers_of_learners("24,6") == (6, 24)
    with pytest.raises(argparse.ArgumentTypeError):
        command.numbers_of_learners("many")


def test_predictions_of_one_learner_more_or_less_than_a_node_agree():
    """Several nodes are never faster than one. The exception is `hierarchical`, which then averages during the step."""
    methods = [method for method in step_times.METHODS if method.pattern != "hierarchical"]
    inside, across = (predict.predict(replace(IDEAL, per_node=n, cores=8), methods, 0.1, 10**7, (4, 8)) for n in (8, 4))
    assert all(a.step_seconds <= b.step_seconds + 1e-12 for a, b in zip(inside, across, strict=True))


def test_a_file_that_holds_no_measurements_is_one_line(tmp_path):
    for text, line in (("[1]\n", "holds no measurements"), ("{\n", "is damaged")):
        (tmp_path / "a.jsonl").write_text(text)
        with pytest.raises(UserError, match=line):
            fit.read(tmp_path)


@pytest.mark.parametrize(
    ("script", "learners", "words", "line"),
    [
        (consensus, 1, [], "start 2 or more"),
        (consensus, 2, ["--lr", "-1"], "lr"),
        (consensus, 2, ["--data-dir", "/nowhere"], "/nowhere"),
    ],
)
def test_measurements_say_in_a_line_what_they_cannot_do(monkeypatch, capsys, script, learners, words, line):
    class FakeLearners(Learners):
        size = property(lambda self: learners)

    job = FakeLearners(**vars(connect()))
    monkeypatch.setattr(script, "connect", lambda: job)
    monkeypatch.setattr(sys, "argv", ["script.py", *words])
    with pytest.raises(SystemExit) as ended:
        script.main()
    said = capsys.readouterr().err
    assert ended.value.code == 2 and line in said and said.count("\n") == 1


@pytest.mark.mpi
def test_measured_waiting_is_shown_beside_the_model(mpirun, tmp_path, monkeypatch):
    script, file = REPOSITORY / "benchmarks/runtime/jitter.py", tmp_path / "jitter.jsonl"
    mpirun(2, script, "--steps", 4, "--compute", 0.001, "--jitter", 0, "--output", file)
    monkeypatch.setattr(command, "JITTERS", ())
    monkeypatch.setattr(sys, "argv", ["runtime", "delays", "--measurements", str(tmp_path), "--output", str(tmp_path)])
    command.main()
    row = next(line for line in (tmp_path / "delays.md").read_text().splitlines() if "dpsgd, ring" in line)
    assert row.split("|")[5].strip() == "1.000", "without delays nobody waits"
