"""Run the ranks of a fixed group as threads. Only small objects travel, so a job starts in a millisecond."""

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from horovod_dpsgd.job.learners import Learners


class Killed(BaseException):
    """Ends a rank without letting it tidy up."""


class Meeting:
    """What the ranks of a job share. `kill` is a rank, and the collective call after which it dies."""

    def __init__(self, size, kill):
        self.changed = threading.Condition()
        self.sent = [[] for _ in range(size)]
        self.ended = set()
        self.kill = kill

    def exchange(self, rank, thing):
        with self.changed:
            call = len(self.sent[rank])
            self.sent[rank].append(pickle.dumps(thing))
            self.changed.notify_all()
            while missing := {other for other, sent in enumerate(self.sent) if len(sent) <= call}:
                if missing & self.ended:
                    raise Killed
                self.changed.wait()
        if (rank, call) == self.kill:
            raise Killed
        return [pickle.loads(sent[call]) for sent in self.sent]

    def end(self, rank):
        with self.changed:
            self.ended.add(rank)
            self.changed.notify_all()


@dataclass(frozen=True)
class ThreadRanks(Learners):
    def gather(self, thing, what=""):
        return self.group.exchange(self.rank, thing)

    def broadcast(self, thing, root=0):
        return self.gather(thing)[root]

    def barrier(self, what=""):
        self.gather(None)

    def sum(self, tensor):
        return sum(self.gather(tensor))

    def broadcast_(self, tensor, root=0):
        tensor.copy_(self.broadcast(tensor, root))


def run_job(hosts, program, kill=None):
    """Call `program(learners)` with one rank for each entry of `hosts`. Return the results, or None if it is killed."""
    meeting = Meeting(len(hosts), kill)
    node_of = tuple(list(dict.fromkeys(hosts)).index(host) for host in hosts)

    def run(rank):
        try:
            return program(ThreadRanks(rank, node_of, tuple(hosts), meeting, None))
        finally:
            meeting.end(rank)

    with ThreadPoolExecutor(len(hosts)) as threads:
        ranks = [threads.submit(run, rank) for rank in range(len(hosts))]
    errors = [rank.exception() for rank in ranks]
    for error in errors:
        if error and not isinstance(error, Killed):
            raise error
    return None if any(errors) else [rank.result() for rank in ranks]
