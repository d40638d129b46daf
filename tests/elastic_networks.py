"""Learners of an elastic job as threads of this process, with real links on the loopback interface."""

import threading
import time
from concurrent.futures import Future

from elastic_jobs import PATIENCE

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.options import Options
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.swap import MEAN, WEIGHTS

SECRET = "known to the learners only"


class Networks(list):
    """The networks of one job. They are closed at the end of a `with` block."""

    def __init__(self, places, **options):
        self.options = {"meet": [free_address()], "listen": "127.0.0.1", "job": "test", "places": places, "place": None}
        self.options |= {"min_learners": places, "silence": PATIENCE, "done": None, "secret": SECRET} | options
        self.door = self.options["meet"][0]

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
        return self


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
