"""The learners of an asynchronous elastic job in one thread, on a simulated network with a simulated clock.

Weight i of a learner counts the batches of the i-th learner that was ever started. The other weights drift at random.
"""

import copy
import heapq
import itertools
import json
import random
import threading
from collections import Counter, defaultdict
from functools import partial
from types import SimpleNamespace

import torch

from horovod_dpsgd.gossip.async_pairs import elastic_pairs, pair_coding, pair_protocol
from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.job.elastic.count import BatchCount
from horovod_dpsgd.job.elastic.health import Health
from horovod_dpsgd.job.elastic.learners import Leader
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Stage, Status
from horovod_dpsgd.job.elastic.ranks import Ranks
from horovod_dpsgd.job.elastic.timeouts import Tolerances
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.learners import describe
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Matching

NUMEL, COUNTERS = 8192, 32
ABSENCE = 20  # steps that weights may lack


def learner_of_one_rank(network, count, health):
    """Returns what an exchange needs of `ElasticLearners`."""
    membership = SimpleNamespace(network=network, count=count, health=health, place=network.status.place, options=None)
    network.tolerances = Tolerances(absence=ABSENCE)
    return SimpleNamespace(membership=membership, leader=Leader(Ranks(describe(Alone())), lambda: membership))


def published(exchange):
    """Returns x_j: the weights with the corrections that the next step will add."""
    corrections, weights = copy.copy(exchange._weights._corrections), exchange.parameters.gather()
    corrections._shares = list(corrections._shares)
    corrections.move_to(exchange.parameters.views(weights))
    return weights


class Wire:
    """One direction of a link, which stands for the `Peer` at its far end."""

    def __init__(self, job, sender, receiver):
        self.job, self.sender, self.receiver, self.address = job, sender, receiver, receiver.number
        self.is_lost, self._free_at = False, 0.0
        self.rate, self.latency = job.link(sender.place, receiver.place)

    status = property(lambda self: self.receiver.network.status)
    trains = property(lambda self: not self.is_lost)

    def post(self, message):
        message = Message(json.loads(json.dumps(message.header)), message.payload.clone())
        self._free_at = max(self._free_at, self.job.now) + len(message.payload) / self.rate
        self.job.sent.append((self.sender.place, self.receiver.place, message.header["kind"], len(message.payload)))
        if message.header["kind"] == "request":
            self.job.oldest_request = max(self.job.oldest_request, self._free_at + self.latency - self.job.now)
        self.job.at(self._free_at + self.latency, partial(self._deliver, message))

    def post_urgent(self, header):
        self.job.at(self.job.now + self.latency, partial(self._deliver, Message(json.loads(json.dumps(header)))))

    def _deliver(self, message):
        if self.receiver.answers_after:
            self.job.at(self.job.now + self.receiver.answers_after, partial(self._hand_over, message))
        else:
            self._hand_over(message)

    def _hand_over(self, message):
        if not self.is_lost:
            self.receiver.receive(self.sender, message)


class SimulatedNetwork:
    training, best_run_id, next_run_id = Network.training, Network.best_run_id, 0
    furthest_step, _lost_steps = Network.furthest_step, Counter()
    has_missed_steps = Network.has_missed_steps
    has_reunited = was_suspended = False

    def __init__(self, job, status):
        self.job, self.status, self.peers, self.handlers = job, status, {}, {}
        self.changed, self.options = threading.RLock(), SimpleNamespace(places=job.places, quorum=1, done=None)
        self.averaged_at = []
        self.found_ahead = {}

    def note(self, **changes):
        self.status = self.status._replace(**changes)

    set_status = note

    def announce(self, **changes):
        self.note(**changes)
        for network in (learner.network for learner in self.job.living):
            network.note(saves=max(network.status.saves, self.status.saves))

    def note_average(self, distance):
        self.averaged_at.append(self.job.now)

    def in_worker(self, work):
        if isinstance(work, partial):  # a message, whose effect `Learner.receive` measures
            work()
        else:
            self.job.at(self.job.now + self.job.random.uniform(0, 0.01), work)

    def wait_for(self, done, describe, late):
        deadline = self.job.now + 1000
        while not done():
            assert self.job.now < deadline, describe()
            self.job.next_event()


class Learner:
    """gained: what averages have added to its weights, by partner.

    answers_after: the seconds for which messages wait until it reads them. signaled_for: its batches since a signal.
    """

    def __init__(self, job, place, seconds, weights):
        self.job, self.place, self.seconds, self.number = job, place, seconds, len(job.started)
        self.weights, self.first, self.updates = weights.clone(), weights.clone(), torch.zeros_like(weights)
        self.gained = defaultdict(lambda: torch.zeros_like(weights))
        self.is_alive, self.is_waiting = True, False
        self.network = SimulatedNetwork(job, Status(self.number, {}, place, Stage.TRAINING))
        self.count = BatchCount(self.network)
        self.count.restart(0)
        self.network.note(saves=job.saved_for)
        self.count.saved_for, self.answers_after, self.signaled_for = job.saved_for, 0, None
        self.build_exchange()
        job.at(job.now + seconds, self._step)

    def build_exchange(self):
        compression, topology = self.job.compression, Matching(self.job.places)
        parameters = FlatParameters(torch.nn.Module(), [self.weights])
        make_codec = partial(CopyCodec, parameters, compression == "bfloat16")
        if compression not in ("none", "bfloat16"):
            make_codec = partial(ModuloCodec, parameters, 2 if compression == "auto" else compression, topology, [0])
            make_codec = partial(make_codec, has_bounded_updates=self.job.has_bounded_updates)
        coding = pair_coding.PairCoding(parameters, make_codec, compression == "auto", topology, self.place)
        learners = learner_of_one_rank(self.network, self.count, Health(self.network))
        self.exchange = elastic_pairs.ElasticPairs(learners, parameters, coding, topology)
        self.exchange._weights._lock = threading.RLock()  # here a single thread does everything

    def receive(self, sender, message):
        before = published(self.exchange)
        self.network.handlers["pair"](self.network.peers[sender.number], message)
        self.gained[sender] += published(self.exchange) - before

    def _step(self):
        job = self.job
        if not self.is_alive:
            return
        job.at(job.now + self.seconds * job.random.uniform(0.8, 1.2), self._step)
        if not self.is_waiting and self.count.is_save_due(self.network.status.step, self.signaled_for is not None):
            self.is_waiting, self.signaled_for, job.saved_for = True, None, self.count.saved_for
        if self.is_waiting:
            return
        if self.signaled_for is not None:
            self.signaled_for += 1
            assert self.signaled_for <= 3, "a signal takes effect within a few of the learner's own batches"
        others = list(self.network.training())
        self.exchange.begin(job.random.choice(others) if others and job.random.random() < 0.5 else None)
        update = job.update(self)
        with self.exchange.mixed():
            if job.random.random() < 0.3:  # messages also arrive during an update
                job.deliver_due()
            self.weights += update
            self.updates += update
            self.network.note(step=self.count.add_batch(self.network.status.step))


class Job:
    """link: returns the bytes per second and the latency from one place to another. seconds: of each learner's step."""

    has_bounded_updates = False

    def __init__(self, monkeypatch, seed, compression, seconds, link, drift=0.1, empty_places=0):
        self.random, self.generator = random.Random(seed), torch.Generator().manual_seed(seed)
        self.compression, self.places, self.link, self.drift = compression, len(seconds) + empty_places, link, drift
        self.now, self._events, self._order, self.started, self.sent = 0.0, [], itertools.count(), [], []
        self.saved_for = self.oldest_request = 0
        for module in (elastic_pairs, pair_coding, pair_protocol):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))
        # A request's number chooses the codec's signs, so it must not depend on the tests that ran before
        monkeypatch.setattr(pair_protocol.PairProtocol, "_numbers", itertools.count(seed))
        monkeypatch.setattr(elastic_pairs, "meet", lambda _: self._bring_the_next_to_the_mean())
        for place, step_seconds in enumerate(seconds):
            self.start(place, step_seconds, torch.zeros(NUMEL))

    def update(self, learner):
        update = torch.randn(NUMEL, generator=self.generator) * self.drift
        update[:COUNTERS] = torch.eye(COUNTERS)[learner.number]
        return update

    @property
    def living(self):
        return [learner for learner in self.started if learner.is_alive]

    def at(self, when, event):
        heapq.heappush(self._events, (when, next(self._order), event))

    def next_event(self):
        self.now, _, event = heapq.heappop(self._events)
        event()

    def deliver_due(self):
        while self._events and isinstance(self._events[0][2], partial):
            self.next_event()

    def run(self, seconds):
        end = self.now + seconds
        while self._events and self._events[0][0] < end:
            self.next_event()

    def start(self, place, seconds, weights):
        self.started.append(Learner(self, place, seconds, weights))
        self.connect()
        return self.started[-1]

    def connect(self):
        for one, other in itertools.permutations(self.living, 2):
            if other.number not in one.network.peers:
                one.network.peers[other.number] = Wire(self, one, other)

    def cut(self, side):
        """Breaks the links between these learners and the others, with all that is in flight."""
        for one, other in itertools.permutations(self.living, 2):
            if (one in side) != (other in side) and other.number in one.network.peers:
                one.network.peers.pop(other.number).is_lost = True

    def silence(self, learner, seconds):
        """Its host vanishes. The others notice only when their timeout has passed."""
        learner.is_waiting, learner.answers_after = True, seconds
        self.run(seconds)
        self.kill(learner)

    def kill(self, learner):
        self.cut([learner])
        learner.is_alive = False

    def sum_of_weights(self, signaled=()):
        """Lets the learners come to a mean one after the other, while the rest train on.

        signaled: learners that get a signal to save. Each learner then comes when the library tells it to.
        """
        self._absent, self._is_signaled = self.random.sample(self.living, len(self.living)), bool(signaled)
        for learner in signaled:
            learner.signaled_for = 0
        self._bring_the_next_to_the_mean()
        for learner in self.living:
            learner.is_waiting = False
        return sum(learner.weights for learner in self.living)

    def _bring_the_next_to_the_mean(self):
        if self._absent:
            self.run(self.random.uniform(0, 0.2))
            deadline = self.now + 10
            while self._is_signaled and not any(learner.is_waiting for learner in self._absent):
                assert self.now < deadline, "a learner does not follow the request to save"
                self.next_event()
            self._absent.sort(key=lambda learner: learner.is_waiting)
            learner = self._absent.pop()
            learner.is_waiting = True
            learner.exchange.settle()
