"""Choose the topology for `topology="auto"`, and tell users of another topology when that choice would send less.

Random pairs send a model for each pair that spans two hosts: more than four from a host of eight learners. An exact
mean inside each host, of which a quarter crosses in each step, sends less than any all-reduce. It also keeps a learner
on each rank, which is what makes DPSGD stable at large learning rates. results/two-hosts has the measurements.

Adam has no such stability to lose. It needs fewer steps with fewer learners, so each host should be one learner.
That makes `backward()` collective among a host's ranks, so only the training programs choose it by themselves (see
`training.config.topology_choice`). A script gets a hint.

In a script, "auto" is "matching" in an elastic job, and with `compression`, `asynchronous`, `outer_lr`, `mesh` or
several `ranks_per_learner`. Its choice never depends on timing.
"""

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.job.placement import are_hosts_equal
from horovod_dpsgd.mixing import Mixing, refusal
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.topology import Doubling, Hierarchical, Matching

log = logging.getLogger(__name__)
_warn_once = Once(log.warning)

COMPRESSION = 4.0  # with a learner on each rank
HOST_COMPRESSION = 16.0  # with each host as one learner, on a link that has not been measured
DOUBLING_FROM_HOSTS = 3  # it saves steps at a mild compression: see results/time-to-loss
MIN_WEIGHTS = 1_000_000  # a smaller model loses more by the second wait inside a host than it gains by fewer bytes
STEPS_OF_TRAFFIC = 64  # enough to average over a random topology
HEADER_ALLOWANCE = 1.05  # for what a transport adds to the weights


def choose(mixing: Mixing, node_of: Sequence[int], weights: int, asynchronous: bool = False) -> tuple[str, Mixing]:
    """Return the name of the topology that "auto" stands for, and the options to use it with.

    The choice depends only on the arguments, so all learners make the same one.

    Args:
        mixing: The user's options. A `compression` among them is kept, and rules out `hierarchical`.
        node_of: The host of each learner, in a fixed group with one rank for each learner.
        weights: The number of trained weights.
        asynchronous: Whether the algorithm is AD-PSGD.
    """
    learners_by_node = Counter(node_of).values()
    suits_the_job = len(learners_by_node) > 1 and min(learners_by_node) > 1 and weights >= MIN_WEIGHTS
    compressed = replace(mixing, compression=COMPRESSION)
    suits_the_options = mixing.compression == "none" and not refusal(compressed, Hierarchical.name, asynchronous)
    if suits_the_job and suits_the_options:
        return Hierarchical.name, compressed
    return Matching.name, mixing


def between_hosts(hosts: int, mixing: Mixing) -> str:
    """Return the name of the topology for so many hosts that are one learner each, and train with Adam."""
    sends_shares = not isinstance(mixing.compression, str)
    return Doubling.name if sends_shares and hosts >= DOUBLING_FROM_HOSTS else Matching.name


def suggest(algorithm: Algorithm, setting: str, host_setting: str | None = None) -> None:
    """Log a hint on rank 0 if a host sends more to other hosts than it would with "auto". Collective.

    Args:
        algorithm: It trains in a fixed group, with one rank for each learner.
        setting: How this user would ask for "auto".
        host_setting: How this user would make each host one learner, if that suits the optimizer.
    """
    if algorithm.topology is None:
        return
    learners = algorithm.learners
    parameters = algorithm.parameters
    mixing = algorithm.settings.mixing
    weights = sum(p.numel() for p in parameters.parameters)
    name, _ = choose(replace(mixing, compression="none"), learners.node_of, weights, algorithm.asynchronous)
    if name != Hierarchical.name:
        return

    steps = range(STEPS_OF_TRAFFIC * mixing.local_steps)
    own_bytes = fmean(algorithm.bytes_sent(step, between_nodes=True) for step in steps)
    host_bytes = sum(learners.gather_on_node(own_bytes))
    better_bytes = parameters.nbytes / COMPRESSION / mixing.local_steps
    if learners.rank != 0 or host_bytes <= HEADER_ALLOWANCE * better_bytes:
        return

    if host_setting and are_hosts_equal(learners.node_of):
        setting = host_setting
        better_bytes = 4 * weights / HOST_COMPRESSION / mixing.local_steps  # the codec's ratio refers to float32
    if mixing.compression != "none":
        setting += ", in place of your compression,"
    _warn_once(
        f"topology {algorithm.topology_name} sends {_megabytes(host_bytes)} from this host to others in a step, "
        f"and {setting} would send {_megabytes(better_bytes)}. Set ranks_per_learner=1 to hide this message"
    )


def _megabytes(nbytes: float) -> str:
    return f"{nbytes / 1e6:,.1f} MB"
