"""Measure the link between the hosts of a fixed group, and find the least compression that it needs."""

import time
from collections import Counter
from typing import NamedTuple

from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.traffic import codec_trial, link_fit
from horovod_dpsgd.gossip.transports import link_trial
from horovod_dpsgd.gossip.transports.link_trial import Link
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Hierarchical

MEASUREMENTS = 3  # at most. Other traffic only slows a link down, so the best one counts
LONGEST_PAUSE = 5.0  # seconds between two of them


class Fit(NamedTuple):
    """A link, and the compression with which a message crosses it in time."""

    compression: float
    link: Link


def best_fit(algorithm: DPSGD, job: Learners, step_seconds: float, mildest: float) -> Fit:
    """Like `fit`, but the best of a few measurements. A brief jam spoils only some of them. Collective."""
    found = []
    pause = 0.0
    for _ in range(MEASUREMENTS):
        time.sleep(pause)
        start = time.monotonic()
        found.append(fit(algorithm, job, step_seconds, mildest))
        pause = min(time.monotonic() - start, LONGEST_PAUSE)
        if found[-1].compression <= mildest:
            break
    return min(found)


def fit(algorithm: DPSGD, job: Learners, step_seconds: float, mildest: float) -> Fit:
    """Return what fits the link at this moment. Collective, while no weights are on their way.

    Args:
        job: All ranks.
        step_seconds: The time of a step's computation.
        mildest: The least compression to consider.
    """
    nbytes = bytes_of_host(algorithm, job)
    link = link_trial.measure(algorithm.exchange, job)
    seconds = step_seconds * (1 + algorithm.settings.mixing_delay)
    coding = max(job.gather(codec_trial.measure(algorithm)))
    return Fit(link_fit.least_compression(link, nbytes, seconds, mildest, coding), link)


def bytes_of_host(algorithm: DPSGD, job: Learners) -> int:
    """Return the most that a host would send to others in an exchange of whole weights in float32. Collective."""
    nbytes: int = 4 * max(job.gather(algorithm.part.numel))
    if algorithm.topology.name == Hierarchical.name:  # a host's ranks divide one message
        return nbytes
    return nbytes * max(min(ranks, job.size - ranks) for ranks in Counter(job.node_of).values())
