"""Model how a single delay spreads: one learner is late once by D computations, and all computations take equal time.

DPSGD's learners wait only for the weights that their partners had one step ago, so each exchange has a slack of one
computation: a learner whose partner is d computations late is d - 1 late from then on. A delay below one computation
reaches no other learner. A delay of D spreads in waves, each one computation weaker. Let p_g(t) be the share of
learners that are at least D - g late t steps after the delay, and q_g(t) the share that became so at step t by the
second of two ways. Then

    p_g(t+1) = 1 - (1 - p_g(t)) (1 - p_g-1(t)) (1 - q_g-1(t))
    q_g(t+1) = (1 - p_g(t)) (1 - p_g-1(t)) q_g-1(t)

where p_0 = 1/n at all times, p_g(0) = q_g(0) = 1/n, and q_0 = 0 later. The first way is to read from a late learner.
The second is to wait, before overwriting weights, for a late partner of the last step that still reads them; that adds
a delay only if the partner did not become late by reading from this learner. It is a mean-field formula: it assumes
independent partners. Under SSGD all learners are D late at once, under AD-PSGD only the delayed learner is.
"""

import numpy as np

from benchmarks.runtime import idling
from benchmarks.runtime.idling import Times

TOLERANCE = 1e-6  # computations: tolerance for rounding


def simulated(topology: str, n: int, delay: float, steps: int, runs: int = 40) -> np.ndarray:
    """Simulate how late the learners of one node are, in computations, from the delayed step on: [runs, steps, n]."""
    late = np.empty((runs, steps, n))
    for run in range(runs):
        rng = np.random.default_rng((0, run))
        computing = np.ones((steps, n))
        computing[0, rng.integers(n)] += delay
        for step, ends in enumerate(idling.ends_of_steps(topology, n, n, Times(1.0), computing, rng)):
            late[run, step] = ends - (step + 1)
    return late


def share_late(late: np.ndarray, least: float) -> np.ndarray:
    """Return the mean share of learners that are at least `least` late, [steps]."""
    return np.mean(late >= least - TOLERANCE, axis=(0, 2))


def mean_field(n: int, waves: int, steps: int) -> np.ndarray:
    """Return p_g(t) for random matchings, [waves + 1, steps]: the share of learners that waves 0 to g have reached.

    Steps count from the delayed one, after which only the delayed learner itself, wave 0, is late.
    """
    p, q = np.zeros((2, waves + 1, steps))
    p[:, 0] = q[:, 0] = p[0] = 1 / n
    for t in range(1, steps):
        for g in range(1, waves + 1):
            not_by_reading = (1 - p[g, t - 1]) * (1 - p[g - 1, t - 1])
            p[g, t] = 1 - not_by_reading * (1 - q[g - 1, t - 1])
            q[g, t] = not_by_reading * q[g - 1, t - 1]
    return p
