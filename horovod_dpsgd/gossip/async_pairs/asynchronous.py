"""The asynchronous exchange of AD-PSGD: average with one partner at any time, without waiting for its step.

Learner j's weights x_j lie in the window, under a lock. The learner computes on a copy of them, w_j.

On the same node, one of the two learners takes both locks and sets both x to their mean. It keeps its own lock until
its update is in x_j, too.

Between nodes the progress engines of both learners follow `pair_protocol`, each under the lock of its own x. Only these
messages are compressed.

In both cases one side gains what the other loses, so the mean of all weights, with messages in flight, is preserved.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import cast

import torch
from torch import Tensor

from horovod_dpsgd.gossip.async_pairs.pair_coding import PairCoding
from horovod_dpsgd.gossip.async_pairs.pair_protocol import NOTHING, Header, PairProtocol, Sent, can_average
from horovod_dpsgd.gossip.exchange import looks_finite, mix_into
from horovod_dpsgd.gossip.rounding import Rounding
from horovod_dpsgd.gossip.transports.engine import ProgressEngine, describe_route
from horovod_dpsgd.gossip.transports.messages import IDLE, MOVING, Job, MPIMessages, completion
from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.groups.mpi import all_done
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch.tensors import difference

AVERAGES = 0  # the counter: how many averages have changed x_j; written under its lock
# Message tags
HEADER = 1
PAYLOAD = 2


class PairAveraging(PairProtocol[int]):
    """Averages x_j in shared memory; w_j is the model's parameters. Creating, settling and closing it is collective.

    staleness: a histogram of steps by the number of averages that changed x_j between the copy w_j, at which the
        gradient was taken, and the update. The step's own average counts; under DPSGD it would be 1 for all steps.
    exposed_seconds: exposed communication of the last step: waiting for locks, and averaging.
    owns_weights: only the block of `mixed` changes w_j. If False, changes since the last step are added to x_j.
    coding: of the messages between nodes.
    """

    def __init__(self, learners: Learners, parameters: FlatParameters, owns_weights: bool, coding: PairCoding) -> None:
        super().__init__(parameters, coding)
        self.learners = learners
        self._rounding = Rounding(parameters)
        self.window = Window(learners, lambda _: [parameters.numel], parameters.dtype)
        self.shared = self.window.areas[0].zero_()  # copies skip the padding
        self._last: Tensor | None = None if owns_weights else parameters.zeros()  # w_j at the end of the last step
        self.staleness: Counter[int] = Counter()
        self.exposed_seconds = 0.0
        self._closed = False
        self._jobs: list[Job] = []  # for messages from and to other nodes
        self._engine = ProgressEngine(learners) if learners.nodes > 1 else None
        self.route = describe_route(self.window, self._engine)
        if self._engine:
            self._messages = cast(MPIMessages, self._engine.messages)
            self._service = self._engine.submit(self._serve())
        self.restart(0)

    @property
    def messages(self) -> MPIMessages | None:
        """What carries the weights between nodes, if there are several."""
        return self._messages if self._engine else None

    def restart(self, step: int) -> None:
        """Start or restart at `step` with the model's current weights. Collective. Call `settle` before."""
        self.parameters.gather(out=self.shared)
        self.coding.start(self.parameters.views(self.shared))
        self.step = step
        self._averages_at_copy = 0  # the value of `averages` when w_j was copied from x_j
        self._save_last()
        self.window.reset({AVERAGES: 0})

    def begin(self, partner: int | None) -> None:
        """Set the partner of this step, or None. If it is on another node, ask it for an average; return at once."""
        self._near = partner if partner is not None and self.learners.shares_memory_with(partner) else None
        if partner is not None and self._near is None:
            self._jobs.append(self._under_own_lock(partial(self._ask, partner)))

    @contextmanager
    def mixed(self) -> Iterator[None]:
        """Average x_j with a partner on this node.

        Inside the block w_j holds the result, and is to be updated. Afterwards x_j = w_j.
        """
        if (device := self.parameters.device).type != "cpu":  # the locks must not be held during the backward pass
            getattr(torch, device.type).current_stream(device).synchronize()
        if self._engine:
            self.coding.note_step()
            _ = self._service.ended  # raises the exception of `_serve`, if there was one
        start = time.perf_counter()
        pair = [] if self._near is None else [self.learners.rank, self._near]
        with ExitStack() as own_lock, ExitStack() as partner_lock:
            for rank in sorted({self.learners.rank, *pair}):  # in the order of ranks, so that learners cannot deadlock
                (partner_lock if rank == self._near else own_lock).enter_context(self._locked(rank))
            for rank in pair:
                self.window.count(rank, AVERAGES)
            self.staleness[self.averages - self._averages_at_copy] += 1
            self._averages_at_copy = self.averages
            self._add_changes()
            if self._near is not None:
                self._average_with(self._near)
            partner_lock.close()
            self.parameters.scatter(self.shared)
            self.exposed_seconds = time.perf_counter() - start
            yield
            self.parameters.gather(out=self.shared)
        self._save_last()
        self.step += 1

    def _average_with(self, partner: int) -> None:
        """Set x_j and the partner's weights to their mean, unless one of the two may go back to good weights."""
        partner_weights = self.window.area(partner, 0)
        if not can_average(self.shared, partner_weights):
            return
        if self._rounding.is_needed:
            change = self._rounding.change(self.shared, partner_weights, 0.5, is_first=True)
            self.shared.add_(change)
            partner_weights.sub_(change)
        else:
            mix_into([self.shared], [[self.shared], [partner_weights]], [0.5, 0.5])
            partner_weights.copy_(self.shared)

    def settle(self) -> None:
        """Finish all averages in progress; afterwards w_j = x_j on every learner. Collective."""
        if self._closed:
            return
        if self._engine:
            self.learners.wait_for(self._has_all_answers, self._name_awaited)
        with self._locked(self.learners.rank):
            self._add_changes()
        self.learners.barrier("the settling of averages")
        with self._locked(self.learners.rank):  # the engine sends an answer before it adds its own correction
            self.parameters.scatter(self.shared)
        self._save_last()
        self._averages_at_copy = self.averages
        self.learners.barrier("the end of the settling")  # before any learner averages again

    @property
    def averages(self) -> int:
        """How many averages have changed x_j since the last `restart`, no matter which learner began them."""
        return self.window.counters(self.learners.rank)[AVERAGES]

    def close(self) -> None:
        """Leave the exchange; the model keeps its weights. Collective."""
        self.settle()
        self._closed = True
        if self._engine:
            self.learners.wait_for(self._service.done, lambda: "the service of averages does not end")
            self._engine.close()
        self.window.free(self.learners)

    def _save_last(self) -> None:
        if self._last is not None:
            self.parameters.gather(out=self._last)

    def _add_changes(self) -> None:
        """Add to x_j, whose lock is held, the changes made to w_j since the end of the last step."""
        if self._last is None:
            return
        weights = self.parameters.gather()
        if looks_finite(self._last, weights):
            self.shared.add_(difference(weights, self._last).to(self.shared.device))
        else:  # a difference would not bring back weights that the script has restored
            self.shared.copy_(weights)

    @contextmanager
    def _locked(self, rank: int) -> Iterator[None]:
        self.learners.wait_for(partial(self.window.try_lock, rank), partial(self._is_locked, rank))
        try:
            yield
        finally:
            self.window.unlock(rank)

    # Between nodes, in the progress engine

    def _has_all_answers(self) -> bool:
        return self._service.ended or not (self._jobs or self._requests or self._probes)

    def _name_awaited(self) -> str:
        return f"{self._here()}: no answer from learner {' or '.join(map(str, {*self._requests, *self._probes}))}"

    def _encode(self, header: Header) -> Sent:
        codec = self.coding.encoder(header["coding"])
        weights = self.parameters.views(self.shared)
        own = codec.encode(header["number"], weights, torch.zeros(codec.numel, dtype=codec.dtype, device="cpu"))

        def correct(payload: Tensor, share: float) -> None:
            other = payload.view(codec.dtype)
            self.window.count(self.learners.rank, AVERAGES)
            if not codec.is_whole or can_average(own, other):
                codec.correct(header["number"], weights, own, [(other, share)])

        return Sent(own.view(torch.uint8), correct)

    def _send(self, partner: int, header: Header, payload: Tensor = NOTHING) -> None:
        request = self._messages.world.isend((header, len(payload)), partner, HEADER)
        self._jobs.append(completion(all_done([request])))
        if len(payload):
            self._jobs.append(self._messages.swap({partner: payload}, {}, PAYLOAD))

    def _receiving(self, partner: int, header: Header, size: int) -> Job:
        payload = torch.empty(size, dtype=torch.uint8, device="cpu")
        if size:
            yield from self._messages.swap({}, {partner: payload}, PAYLOAD)
        yield from self._under_own_lock(partial(self._receive, partner, header, payload, time.monotonic()))

    def _serve(self) -> Job:
        """Advance all transfers side by side, so that one over a slow link does not hold up the others."""
        from mpi4py import MPI

        status = MPI.Status()
        while self._jobs or not self._closed:
            while message := self._messages.world.improbe(tag=HEADER, status=status):
                self._jobs.append(self._receiving(status.source, *message.recv()))
            for job in list(self._jobs):
                if next(job, None) is None:
                    self._jobs.remove(job)
            yield MOVING if self._jobs else IDLE

    def _under_own_lock(self, work: Callable[[], None]) -> Job:
        while not self.window.try_lock(self.learners.rank):
            yield MOVING
        try:
            work()
        finally:
            self.window.unlock(self.learners.rank)

    def _is_locked(self, rank: int) -> str:
        return f"{self._here()}: learner {self.window.holder(rank)} has locked learner {rank}'s weights"

    def _here(self) -> str:
        return f"learner {self.learners.rank}, step {self.step}"
