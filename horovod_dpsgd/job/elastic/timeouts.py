"""The limits of the protocol, in seconds and in exchanges, each with its reason."""

from typing import NamedTuple

# Seconds

HEARTBEAT = 0.5  # between two reports of a learner's status. It also paces the search for other learners
# Without a byte from a learner, after which it counts as dead (--silence). TCP needs seconds to repair lost packets
SILENCE = 10.0
HANDSHAKE_TIMEOUT = 10.0  # for all four round trips, which may queue behind other learners' weights
RETRY = 0.5  # between two attempts to connect
# For which a new learner does not begin a job: one that is running finds a new rendezvous port within a heartbeat
DISCOVERY_SECONDS = 3 * HEARTBEAT
# For which a lost learner may be one whose connections were only reset: a search, a handshake, and some reserve
RECONNECTION = 4 * HEARTBEAT
ALLOWANCE = 0.3  # added to the time that a probe of a link may take, for the latency and for busy hosts
FAST_ALLOWANCE = 0.05  # the same for links that are to count as fast
SHORTEST_ABSENCE = 2 * HEARTBEAT  # that a learner can judge, since only heartbeats report the job's step

# Multiples of other limits

# Times --silence, for which a replacement without a checkpoint waits for the other learners: they have to start Python
REUNION = 3
# Times `stall_timeout`, for the first batch of a new learner, which may compile the model. The default gives 30
# minutes, like the timeout of a gloo process group
WARM_UP = 6

# Exchanges

STALE = 20  # weights that have missed more would set the job back
CURRENT = 3  # weights that have missed no more count as up to date


class Tolerances(NamedTuple):
    """By how many steps learners may differ.

    overrun: beyond the step at which another has ended, as in a script that stops by the clock.
    run_lead: by which a younger run must be ahead to prevail. Heartbeats take time, so without this margin two
        groups that began together would each see itself ahead.
    donor_spread: between the learners that share the sending of coded weights.
    absence: that the job may take while a learner does not average, before its weights are outdated.
    """

    overrun: int = 0
    run_lead: int = 0
    donor_spread: int = 0
    absence: int = 0

    @classmethod
    def of(cls, local_steps: int) -> "Tolerances":
        steps = STALE * local_steps
        return cls(overrun=steps, run_lead=steps, donor_spread=steps, absence=steps)
