"""The limits of the protocol, in seconds and in exchanges, each with its reason."""

from typing import NamedTuple

# Seconds

# The time between two reports of a learner's status. It also paces the search for other learners
HEARTBEAT = 0.5
# A learner counts as dead if it sends no byte for this long (--silence). TCP needs seconds to repair lost packets
SILENCE = 10.0
# The limit for all four round trips of a handshake, which may queue behind other learners' weights
HANDSHAKE_TIMEOUT = 10.0
# The pause between two attempts to connect
RETRY = 0.5
# A new learner waits this long before it begins a job. A running job finds a new rendezvous port within a heartbeat
DISCOVERY_SECONDS = 3 * HEARTBEAT
# A learner whose connections were only reset is back within this time: a search, a handshake, and some reserve
RECONNECTION = 4 * HEARTBEAT
# The probe of a link may take this much longer than its bytes should, because of latency and busy hosts
ALLOWANCE = 0.3
# The same allowance, for the question whether a link is fast
FAST_ALLOWANCE = 0.05
# A learner cannot judge a shorter absence, because only heartbeats report the job's step
SHORTEST_ABSENCE = 2 * HEARTBEAT

# Multiples of other limits

# A replacement without a checkpoint waits this many times --silence for other learners, which have to start Python
REUNION = 3
# The first batch of a new learner may take this many times `stall_timeout`, because it may compile the model. By
# default that is 30 minutes, like the timeout of a gloo process group
WARM_UP = 6

# Exchanges

# Weights that have missed more exchanges than this would set the job back
STALE = 20
# Weights that have missed at most this many count as up to date
CURRENT = 3


class Tolerances(NamedTuple):
    """The numbers of steps by which learners may differ.

    Attributes:
        overrun: How far a learner may train beyond the last step of another, as when a script stops by the clock.
        run_lead: How far a younger run must be ahead to prevail. Heartbeats take time, so without this margin two
            groups that began together would each see itself ahead.
        donor_spread: How far apart the learners may be that each send a part of the coded weights to a newcomer.
        absence: How far the job may advance while a learner does not average, before its weights are outdated.
    """

    overrun: int = 0
    run_lead: int = 0
    donor_spread: int = 0
    absence: int = 0

    @classmethod
    def of(cls, local_steps: int) -> Tolerances:
        steps = STALE * local_steps
        return cls(overrun=steps, run_lead=steps, donor_spread=steps, absence=steps)
