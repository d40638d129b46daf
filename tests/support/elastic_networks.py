"""Learners of an elastic job as threads of this process, with real links on the loopback interface."""

import socket
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager, suppress

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.job.elastic.mesh import EAGER_PLACES
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.options import Address, Options
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.swap import MEAN, WEIGHTS
from support.elastic_jobs import PATIENCE

SECRET = "known to the learners only"


class Networks(list):
    """The networks of one job. They are closed at the end of a `with` block."""

    def __init__(self, places, **options):
        self.options = {"meet": [free_address()], "listen": "127.0.0.1", "job": "test", "places": places, "place": None}
        self.options |= {"min_learners": places, "silence": PATIENCE, "done": None, "secret": SECRET} | options
        self.rendezvous = self.options["meet"][0]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for network in self:
            network.close()

    def add(self, **options):
        self.append(Network(Options(**self.options | options)))
        return self[-1]

    def add_training(self, count, **options):
        """Adds learners at the next places, at step 0, and waits until all are linked."""
        for _ in range(count):
            self.add(**options).announce(place=len(self) - 1, stage=Stage.TRAINING, sent={MEAN: [0, 0], WEIGHTS: [-1]})
        until(lambda: all(len(network.training()) == len(self) - 1 for network in self))
        if self.options["places"] <= EAGER_PLACES:
            until(lambda: all(peer.urgent for network in self for peer in network.training().values()))
        return self


class Forwarder:
    """Passes the calls at the keys of `routes` on to their values, as a router between two hosts would.

    seen: for each direction of each connection, the bytes that have come.
    change: gets each piece of them, and returns what is passed on. While it waits, that direction stands still.
    """

    def __init__(self, routes):
        self.seen, self.change = [], lambda data: data
        self._sockets = [socket.create_server(address) for address in routes]
        for server, target in zip(list(self._sockets), routes.values(), strict=True):
            in_thread(self._accept, server, target)

    def close(self):
        for each in self._sockets:
            with each, suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _accept(self, server, target):
        while True:
            near = server.accept()[0]
            try:
                far = socket.create_connection(target)
            except ConnectionRefusedError:
                near.close()
                continue
            self._sockets += [near, far]
            in_thread(self._pass_on, near, far)
            in_thread(self._pass_on, far, near)

    def _pass_on(self, source, target):
        self.seen.append(seen := bytearray())
        try:
            while data := source.recv(2**16):
                seen += data
                target.sendall(self.change(data))
        finally:
            target.shutdown(socket.SHUT_WR)


@contextmanager
def two_hosts(**options):
    """Yields two learners that train, and the forwarder through which alone they reach each other."""
    listen, public, numbers = ("127.0.0.2", "127.0.0.3"), ("127.0.0.4", "127.0.0.5"), set()
    while len(numbers) < 3:
        numbers.add(free_address().port)
    rendezvous, *ports = numbers
    routes = {
        (outer, number): (inner, number)
        for outer, inner, own in zip(public, listen, ports, strict=True)
        for number in (rendezvous, own)
    }
    forwarder = Forwarder(routes)
    try:
        with Networks(2, meet=[Address(public[0], rendezvous)], **options) as job:
            for outer, inner, own in zip(public, listen, ports, strict=True):
                job.add_training(1, listen=inner, advertise=outer, ports=[own])
            yield job, forwarder
    finally:
        forwarder.close()


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def in_thread(work, *arguments):
    """Returns a future. The thread is a daemon, so a learner that hangs fails its test and not the whole run."""

    def run():
        try:
            future.set_result(work(*arguments))
        except BaseException as error:
            future.set_exception(error)

    future = Future()
    threading.Thread(target=run, daemon=True).start()
    return future


def together(work, networks):
    """Returns work(network) of each, called at the same time."""
    return [future.result(PATIENCE) for future in [in_thread(work, network) for network in networks]]
