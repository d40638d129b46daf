"""The asynchronous exchange of an elastic job: on a simulated network, and with learners as threads."""

import random
import statistics
import threading
from functools import partial
from itertools import count, pairwise

import pytest
import torch
from conftest import slow
from support.elastic_jobs import PATIENCE
from support.elastic_networks import Networks, in_thread, until
from support.simulated_pairs import COUNTERS, NUMEL, Job, learner_of_one_rank, published

from horovod_dpsgd.gossip.async_pairs import elastic_pairs
from horovod_dpsgd.gossip.async_pairs.elastic_pairs import ElasticPairs
from horovod_dpsgd.gossip.async_pairs.learner_messages import Encode
from horovod_dpsgd.gossip.async_pairs.pair_coding import LinkRate, PairCoding
from horovod_dpsgd.gossip.async_pairs.pending import Corrections
from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.job.elastic.count import BatchCount
from horovod_dpsgd.job.elastic.health import Health
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import Malformed
from horovod_dpsgd.job.elastic.status import describe
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Matching

WHOLE = 4 * NUMEL  # bytes


def two_sites(rate):
    """Places 0 and 1 are neighbours, and so are 2 and 3."""
    return lambda one, other: (1e9, 1e-4) if one // 2 == other // 2 else (rate, 0.02)


def replace(job, learner):
    """The new learner begins with weights that are old when they arrive."""
    job.kill(learner)
    old = job.random.choice(job.living).weights.clone()
    job.run(job.random.uniform(0, 1))
    job.start(learner.place, learner.seconds, old)


def disturb(job):
    learner, event = job.random.choice(job.living), job.random.choice(["death", "silence", "partition", "rebuild"])
    if event == "death":
        replace(job, learner)
    elif event == "silence":
        job.silence(learner, job.random.uniform(0, 2))
        replace(job, learner)
    elif event == "partition":
        job.cut(job.random.sample(job.living, 2))
        job.run(job.random.uniform(0, 1))
        job.connect()
        with learner.exchange.continuing():  # as when it moves to the job's step
            learner.exchange.restart(0)
    elif event == "rebuild":  # as when a layer is unfrozen
        learner.is_waiting = True
        learner.exchange.close()
        learner.build_exchange()
        learner.is_waiting = False


@pytest.mark.parametrize("compression", ["none", "bfloat16", 16, "auto"])
def test_the_mean_holds_every_batch_of_every_living_learner_once(monkeypatch, soak, compression):
    for seed in range(100 if soak else 1):
        chance = random.Random(seed)
        links = [[(WHOLE * 10 ** chance.uniform(-0.5, 3), chance.uniform(0, 0.2)) for _ in "abcd"] for _ in "abcd"]
        seconds = [chance.choice([0.05, 0.1, 0.5]) for _ in links]
        empty = chance.choice([0, 12]) if seed else 12
        job = Job(monkeypatch, seed, compression, seconds, lambda i, j, links=links: links[i][j], empty_places=empty)
        for round_ in range(4):
            for _ in range(2):
                job.run(chance.uniform(0, 1))
                if round_:
                    disturb(job)
            signaled = chance.sample(job.living, chance.randint(1, 2) if round_ % 2 else 0)
            total = job.sum_of_weights(signaled)
            # Beside its batches a learner has only what it has started with, and what it has exchanged with the dead
            expected = sum(each.updates + each.first for each in job.living)
            expected += sum(d for each in job.living for other, d in each.gained.items() if not other.is_alive)
            torch.testing.assert_close(total, expected, rtol=0, atol=0.02, msg=f"seed {seed}, round {round_}")
            if round_ == 1:  # that signal was a preemption: the learner ends after the save
                replace(job, signaled[0])
        assert any(difference.any() for learner in job.living for difference in learner.gained.values())


@pytest.mark.parametrize("compression", ["none", slow(16), "auto"])
@pytest.mark.parametrize("fault", ["silent", "slow"])
def test_a_silent_or_slow_partner_delays_nobody_else(monkeypatch, soak, compression, fault):
    for seed in range(30 if soak else 1):
        chance = random.Random(f"{seed} {compression} {fault}")
        link, size = (WHOLE * 10 ** chance.uniform(2, 4), chance.uniform(0, 0.01)), chance.choice([4, 5])
        job = Job(monkeypatch, seed, compression, [0.2] * size, lambda *_, link=link: link, empty_places=seed % 2)
        job.run(chance.uniform(2, 6))
        (victim, *others), start = chance.sample(job.living, size), job.now
        victim.answers_after = 4
        job.silence(victim, 10) if fault == "silent" else job.run(10)
        for learner in others:  # without the fault there would be 50
            averages = [at for at in learner.network.averaged_at if at > start]
            assert len(averages) > 15 and max(b - a for a, b in pairwise([start, *averages, job.now])) < 4, seed


@pytest.mark.costly
def test_a_pair_on_a_slow_link_does_not_leave_the_third_learner_out(monkeypatch):
    """An average takes about three steps. Nobody waits for more than four of them."""
    job = Job(monkeypatch, 1, "none", [0.1] * 3, lambda *_: (4 * WHOLE, 0.005))
    job.run(20)
    for learner in job.living:
        averages = [at for at in learner.network.averaged_at if at > 2]
        assert max(b - a for a, b in pairwise([2, *averages, job.now])) < 1.3


@pytest.mark.costly
@pytest.mark.parametrize(("seconds", "latency"), [([0.3, 0.1, 0.1], 0.1), ([0.1, 0.1, 0.1], 0.09)])
def test_a_learner_that_is_declined_again_and_again_gets_its_average(monkeypatch, seconds, latency):
    """A message takes about a step. If nobody insisted, a learner would wait for up to 26."""
    for seed in range(3):
        job = Job(monkeypatch, seed, "none", seconds, lambda *_: (1e9, latency))
        job.run(40)
        for learner in job.living:
            averages = [at for at in learner.network.averaged_at if at > 4]
            assert max(b - a for a, b in pairwise([*averages, job.now])) < 1.3, seed


@pytest.mark.costly
def test_distant_learners_do_not_keep_declining_each_other(monkeypatch):
    """A message takes five steps. They average 405 times, and about 300 times if nobody insists."""
    counts = []
    for seed in range(3):
        job = Job(monkeypatch, seed, "none", [0.1] * 4, lambda *_: (1e9, 0.5))
        job.run(60)
        counts.append(sum(len(learner.network.averaged_at) for learner in job.living))
    assert sum(counts) > 390, counts


@pytest.mark.costly
def test_learners_of_equal_speed_average_the_same_share_in_the_same_round(monkeypatch):
    job = Job(monkeypatch, 0, 64, [0.1, 0.1, 0.1, 0.13], lambda *_: (1e9, 1e-4))
    job.run(8)
    steps = [learner.exchange.step for learner in job.living]
    assert max(steps) - min(steps) <= 4, "the slow one has taken 18 steps less"
    assert len({learner.exchange.coding._of_round(80)["position"] for learner in job.living}) == 1


@pytest.mark.parametrize("stride", [1, 2, 4, 8, 16])
def test_a_pair_that_misses_rounds_still_averages_all_shares(stride):
    parameters = FlatParameters(torch.nn.Module(), [torch.zeros(2**17)])
    codec = ModuloCodec(parameters, 60, Matching(2), [0])
    coding = PairCoding(parameters, lambda: codec, False, Matching(2), 0)
    assert codec.fraction == 1 / 8
    assert len({coding._of_round(number)["position"] for number in range(0, 300, stride)}) == 8


def test_a_share_is_extrapolated_for_a_partner_that_asks_an_update_early_or_on_time():
    weights, update = torch.zeros(2**17), torch.randn(2**17) * 1e-4
    parameters = FlatParameters(torch.nn.Module(), [weights])
    make_codec = partial(ModuloCodec, parameters, 64, Matching(2), [0], has_bounded_updates=True)
    coding, plain = PairCoding(parameters, make_codec, False, Matching(2), 0), make_codec()
    for codec in (plain, coding._codecs[0]):
        codec._scales.fill_(4 * (44 - 6))  # a distance of 1/64, which allows the whole prediction
    for number in range(4):
        with coding.observing(coding.upcoming(number), [weights]):
            weights += update
    ahead = sum(0.95**k for k in range(1, 9))
    for number, updates in (2, 0), (3, ahead), (4, ahead), (5, 0):
        share = coding._of_round(number)
        sent = coding.codec(share).encode(0, [weights], torch.zeros(plain.numel, dtype=torch.uint8))
        part = plain.part(share["position"], share["fraction"])
        assert plain.distance(sent, part.encode(0, [weights + updates * update], torch.zeros_like(sent))) < 0.05


class AdamJob(Job):
    """Adam on a noisy quadratic loss. At the learning rate 0.01 it oscillates from a curvature of about 4,000 on."""

    def __init__(self, monkeypatch, curvature, extrapolates, seconds):
        self.curvature, self.has_bounded_updates, self.optimizers = curvature, extrapolates, {}
        monkeypatch.setattr(elastic_pairs.PairProtocol, "_numbers", count())  # they choose the signs of the codes
        super().__init__(monkeypatch, 0, 32, seconds, lambda *_: (1e9, 1e-3))

    def update(self, learner):
        if learner not in self.optimizers:
            self.optimizers[learner] = torch.optim.Adam([torch.zeros(NUMEL)], 0.01)
        (update,) = self.optimizers[learner].param_groups[0]["params"]
        update.zero_().grad = self.curvature * learner.weights + torch.randn(NUMEL, generator=self.generator)
        self.optimizers[learner].step()
        return update


EQUAL, UNEQUAL = [0.1] * 4, [0.1, 0.1, 0.12]  # seconds for a step. At unequal speeds fewer exchanges are extrapolated


@pytest.mark.parametrize(
    ("curvature", "seconds", "most"),
    [(0, EQUAL, 0.92), slow(0, UNEQUAL, 0.97), slow(30, UNEQUAL, 1.05), (1e4, UNEQUAL, 1.05)],
)
@pytest.mark.costly
def test_extrapolation_brings_learners_closer_where_the_loss_is_flat_and_is_harmless_elsewhere(
    monkeypatch, curvature, seconds, most, soak
):
    looks = range(50 if soak else 15)
    distances = []
    for extrapolates in (False, True):
        job = AdamJob(monkeypatch, curvature, extrapolates, seconds)
        job.run(5)
        samples = [job.run(0.1) or torch.stack([each.weights for each in job.living]).var(0).mean() for _ in looks]
        distances.append(sum(samples) ** 0.5)
    assert distances[1] < most * distances[0]


def test_the_first_exchanges_average_also_when_a_link_changes_its_tier(monkeypatch):
    job = Job(monkeypatch, 0, 64, [0.1, 0.1], two_sites(1e9))
    for learner in job.living:
        learner.exchange.restart(0)
    job.run(0.7)
    one, other = job.living
    difference, gained = other.updates - one.updates, one.gained[other]
    assert len(one.exchange.coding.state_dict()) > 1
    assert gained @ difference > 0.05 * difference.square().sum(), "an exact average of all weights would give 0.5"


def test_a_mean_waits_for_a_request_that_the_background_thread_has_not_sent_yet(monkeypatch):
    job = Job(monkeypatch, 0, "none", [100, 100], two_sites(WHOLE))
    monkeypatch.setattr(elastic_pairs, "meet", lambda _: None)
    job.now, (one, other) = 1.0, job.living
    for learner, partner, update in (other, None, 0), (one, 1, 2):
        learner.exchange.begin(partner)
        with learner.exchange.mixed():
            learner.weights += update
    assert not job.sent
    one.exchange.settle()
    other.exchange.settle()
    assert one.weights.eq(1).all() and other.weights.eq(1).all()


@pytest.mark.parametrize(("seconds", "is_outdated"), [(1.5, False), (5, True)])
def test_a_learner_that_could_not_follow_the_job_for_long_gives_no_weights(monkeypatch, seconds, is_outdated):
    job = Job(monkeypatch, 0, "none", [0.05, 0.05], lambda *_: (1e9, 1e-3))
    job.run(1)
    job.sum_of_weights()
    (training, evaluating), start = job.living, job.now
    evaluating.is_waiting = True
    job.run(seconds)
    evaluating.is_waiting = False
    job.run(1)
    assert evaluating.network.status.has_good_weights != is_outdated
    assert is_outdated == (training.network.averaged_at[-1] <= start)


def test_auto_repeats_a_share_whose_grid_was_too_fine(monkeypatch):
    job = Job(monkeypatch, 0, "auto", [0.1, 0.1], lambda *_: (WHOLE, 1e-3), drift=0)
    one, other = job.living
    one.weights.normal_(generator=job.generator)
    other.weights.normal_(generator=job.generator)
    while not one.gained[other].any():
        job.next_event()
    assert job.now < 1, "a pass over all weights takes longer"


def test_a_request_that_was_declined_does_not_count_as_an_answer(monkeypatch):
    """The refusal is late here, so the two requests seem to cross."""
    job = Job(monkeypatch, 0, "none", [0.1, 0.1], two_sites(WHOLE))
    job.run(3)
    job.sum_of_weights()
    one, other = job.living
    one.is_waiting = other.is_waiting = True
    wire, late = other.network.peers[one.number], []
    wire.post = lambda message, post=wire.post: (late.append if message.header["kind"] == "answer" else post)(message)
    for learner, partner in (one, 1), (other, 0):
        learner.exchange.begin(partner)
        with learner.exchange.mixed():
            pass
        job.run(1)
    assert len(late) == 1 and not other.exchange._links._requests


def test_a_slow_link_does_not_drive_learners_apart_that_train_alike(monkeypatch):
    job = Job(monkeypatch, 0, "none", [0.05, 0.05], lambda *_: (WHOLE / 5, 0.01))
    passive = job.living[1].exchange  # or their requests would cross by themselves
    passive.begin = lambda _: ElasticPairs.begin(passive, None)
    job.run(25)  # the first request waits behind the probe
    for _ in range(20):
        job.run(1)
        one, other = (learner.weights[:COUNTERS].sum() for learner in job.living)
        assert abs(one - other) < 20  # a transfer takes 100 steps


def test_whole_copies_cross_a_slow_link_only_in_both_directions_at_once(monkeypatch):
    """Also if partners are busy with others, or one direction is slower. A later answer would set its sender back."""
    job = Job(monkeypatch, 0, "none", [0.1] * 3, lambda one, other: (WHOLE / (2 + 3 * (one < other)), 0.01))
    job.run(25)
    whole = [kind for _, _, kind, size in job.sent if size == WHOLE and kind in ("request", "answer")]
    assert len(whole) > 4 and set(whole) == {"request"}


@pytest.mark.parametrize("header", [{}, {"kind": "other"}, {"kind": "answer"}, {"kind": "probe", "sent_at": "now"}])
def test_a_malformed_message_is_blamed_on_its_sender(monkeypatch, header):
    one, other = Job(monkeypatch, 0, "none", [0.05, 0.05], two_sites(WHOLE)).living
    with pytest.raises(Malformed):
        one.receive(other, Message(header | {"batches": [0, 0], "run_id": 0, "step": 0, "answered": None}))


@pytest.mark.costly
def test_neighbours_average_while_they_wait_for_another_site(monkeypatch):
    job = Job(monkeypatch, 0, "none", [0.05] * 4, two_sites(WHOLE / 20))
    one, other, *_ = job.living
    for _ in range(10):
        job.run(2)
        assert (one.weights - other.weights)[:COUNTERS].abs().max() < 20  # of 400 batches each
    assert sum(kind == "request" for sender, place, kind, _ in job.sent if sender == 0 and place > 1) <= 2


@pytest.mark.costly
def test_auto_fits_an_exchange_into_a_step_and_neighbors_make_up_for_distant_partners(monkeypatch, soak):
    job = Job(monkeypatch, 0, "auto", [0.1] * 4, two_sites(40_000), drift=1)
    job.run(20 if soak else 6)
    job.sent.clear()
    job.run(10)
    requests = [(one // 2 == other // 2, size) for one, other, kind, size in job.sent if kind == "request"]
    assert {size for is_near, size in requests if is_near} == {WHOLE}
    distant = sorted(size for is_near, size in requests if not is_near)
    assert 1000 < distant[len(distant) // 2] <= distant[-1] <= 2000
    assert len(requests) - len(distant) > 160, "of 400 steps 200 begin an average, and 67 draw the neighbor"
    first, _, third, _ = job.living
    assert (first.weights - third.weights).std() < (first.updates - third.updates).std() / 5
    rates = first.network.status.link_kbits
    assert rates[2] == pytest.approx(320, rel=0.3) and rates[1] > 1e5


@pytest.mark.parametrize(("seconds", "latency"), [slow(0.7, 0.01), (4, 0.01), (4, 0.3)])
@pytest.mark.costly
def test_auto_throws_no_learner_ahead_of_the_others_on_a_saturated_link(monkeypatch, seconds, latency):
    """A request that has queued for a time meets weights that are newer by that time. seconds: of a whole copy."""
    job = Job(monkeypatch, 0, "auto", [0.1] * 3, lambda *_: (WHOLE / seconds, latency))
    job.run(15)
    assert job.oldest_request < 0.35 + 5 * latency and all(len(each.network.averaged_at) > 5 for each in job.living)


@pytest.mark.parametrize("delay", [lambda chance: chance.expovariate(8), lambda _: 0.12], ids=["jitter", "queue"])
def test_auto_does_not_shrink_its_messages_because_of_other_delays(delay):
    link, chance, sizes = LinkRate(), random.Random(0), [10**5]
    link.note(0, 0.005)
    for _ in range(200):
        link.note(0, 0.005 + delay(chance))
        link.note(2 * sizes[-1], 0.005 + delay(chance) + 2 * sizes[-1] / 1e6)
        sizes.append(max(1, int(link.message_bytes(0.1))))
    assert 10_000 < statistics.median(sizes) < 40_000  # without delays it would be 40,000


@pytest.mark.parametrize("burst", [50_000, 250_000, 1_000_000])
def test_auto_does_not_take_the_burst_of_a_rate_limiter_for_its_rate(burst):
    link, credit, trips, size = LinkRate(), burst, [], 1000
    link.note(0, 0.001)
    for _ in range(1000):
        trips.append(0.001 + size / 1e8 + max(0, size - credit) / 1e6)
        link.note(0, 0.001)
        link.note(2 * size, trips[-1])
        credit, size = min(burst, max(0, credit - size) + 0.2 * 1e6), int(link.message_bytes(0.1))
    assert statistics.mean(trips) < 0.1 and sum(trip > 0.2 for trip in trips) < 50


def test_auto_counts_the_hosts_time_as_part_of_the_link():
    link = LinkRate()
    link.note(0, 0.001)
    link.note(10**9, 0.101)
    unlimited = link.message_bytes(1)
    link.note_coding(is_share=False, seconds_per_byte=1e-8)
    assert link.message_bytes(1) == unlimited and 0.5 < 1e-8 * link.message_bytes(1, is_share=False) < 1


def test_corrections_are_kept_as_shares_and_the_codec_reads_them_with_the_weights():
    weights, wanted = torch.zeros(NUMEL), torch.zeros(NUMEL)
    parameters = FlatParameters(torch.nn.Module(), [weights])
    codec, corrections = ModuloCodec(parameters, 64, Matching(2), [0]), Corrections(parameters)
    direct, count = codec.chunks, len(codec.chunks)
    corrections.defer(codec)
    for number, first in enumerate([0, 1, 8, 2, 14, 5, 9]):  # shares overlap, and the fifth exceeds half of the weights
        share = slice(first * count // 16, (first + 2) * count // 16)
        rows = torch.randn(count // 8, direct.length)
        codec.chunks.add([weights], rows, share, alpha=0.5)
        direct.add([wanted], rows, share, alpha=0.5)
        read = slice(1, count)
        torch.testing.assert_close(codec.chunks.read([weights], read), direct.read([wanted], read))
        assert (corrections._whole is None) == (number < 4) and not weights.any()
    corrections.move_to([weights])
    torch.testing.assert_close(weights, wanted)


def test_status_shows_the_rates_of_links():
    with Networks(2) as networks:
        networks.add_training(2)[0].note(link_kbits=[0, 20_000])
        assert describe(networks[0]._report()).endswith("\nMbit/s from 0: 20.0 to 1")


def exchange_of(network, value):
    network.has_reunited = False  # as after its first step
    weights = torch.nn.ParameterList([torch.full((16,), value)])
    learners = learner_of_one_rank(network, BatchCount(network), Health(network))
    parameters = FlatParameters(weights)
    coding = PairCoding(parameters, partial(CopyCodec, parameters), False, Matching(2), 0)
    exchange = ElasticPairs(learners, parameters, coding, Matching(2))
    step(exchange)
    return exchange, weights[0]


def step(exchange, partner=None):
    exchange.begin(partner)
    with exchange.mixed():
        pass


def test_coding_does_not_delay_a_status_and_its_errors_are_raised():
    with Networks(2) as networks:
        (busy, _), (partner, _) = map(exchange_of, networks.add_training(2), (0.0, 8.0), strict=True)
        has_begun, may_end = threading.Event(), threading.Event()

        def encode(_):
            has_begun.set()
            may_end.wait(2 * PATIENCE)
            raise ZeroDivisionError

        busy._links._encode = encode
        step(partner, 0)
        try:
            assert has_begun.wait(PATIENCE)
            in_thread(partial(networks[0].announce, save_at=7))
            until(lambda: networks[1].training()[0].status.save_at == 7)
        finally:
            may_end.set()
        with pytest.raises(ZeroDivisionError):
            until(networks[0].note)


def test_a_learner_answers_while_it_computes_and_its_model_changes_only_in_its_step():
    with Networks(2) as networks:
        (busy, weights), (partner, others) = map(exchange_of, networks.add_training(2), (0.0, 8.0), strict=True)
        for own, mean in (8, 4), (6, 5):  # the second answer has the first correction in it
            others.data.fill_(own)
            step(partner, 0)
            until(lambda mean=mean: published(partner)[0] == published(busy)[0] == mean)
            step(partner)
        assert weights.tolist() == [0] * 16
        step(busy)
        assert weights.tolist() == others.tolist() == [5] * 16


@pytest.mark.parametrize(
    "coding", [{}, {"kind": "share"}, {"kind": "share", "tier": 0, "position": 0, "fraction": 1}, {"kind": "exact"}]
)
def test_a_malformed_request_ends_its_link_and_not_the_learner(coding, caplog):
    with Networks(2) as networks:
        (_, weights), (sender, _) = exchanges = list(
            map(exchange_of, networks.add_training(2), (0.0, 8.0), strict=True)
        )
        peer, links = networks[1].training()[0], sender._links
        request = {"kind": "request", "number": 0, "coding": coding} | links._about()
        links._send(links._process(peer), request, torch.zeros(4, dtype=torch.uint8))
        until(lambda: peer.is_lost)
        step(exchanges[0][0])
        assert not weights.any() and "a message has" in caplog.text


def test_an_error_in_coding_a_followers_part_is_raised_in_the_next_step(monkeypatch):
    exchange = Job(monkeypatch, 0, "none", [0.1, 0.1], lambda *_: (1e9, 1e-4)).living[0].exchange
    assert exchange._messages._carry_out(Encode(0, {}, []), {}) is None
    with pytest.raises(KeyError, match="coding"), exchange.mixed():
        pass


def test_no_request_is_sent_once_the_process_has_begun_to_exit(monkeypatch):
    job = Job(monkeypatch, 0, "none", [0.1, 0.1], lambda *_: (1e9, 1e-4))
    job.run(1.05)
    exchange = job.living[0].exchange
    exchange.finish_messages()
    job.sent.clear()
    exchange._links._request(*exchange._links._peers, {"coding": exchange.coding.choose(LinkRate())})
    assert not job.sent
