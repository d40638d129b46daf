"""The options of a job, the habits of its script and the faults that it meets, and how they are drawn at random."""

import random
from dataclasses import dataclass, field, replace

SILENCE, STALL_TIMEOUT = 2.0, 6.0  # seconds. They are short because every heartbeat costs real time
FAULTS = {  # with their relative frequencies
    "kill": 4,
    "exception": 2,
    "hang": 2,
    "suspension": 2,
    "reset": 3,
    "one-sided reset": 1.5,  # as by a NAT that has forgotten the connections
    "partition": 3,
    "broken route": 3,  # two hosts cannot reach each other, but both reach the rest
    "network error": 0.5,  # an exception on the thread that serves the links
    "busy worker": 0.5,  # the thread that averages for an asynchronous learner falls behind
    "SIGTERM": 1,
    "SIGUSR1": 1,
    "preemption": 1,  # SIGTERM to the launcher. The host comes back
    "power failure": 2,  # the host vanishes without closing its connections, and comes back
    "blackout": 1.5,  # the same for all hosts
    "empty host": 1,  # the same for one, but its disk is lost
    "retired host": 1,  # the same, but it stays away for as long as others train
}
OF_HOSTS = ("partition", "broken route", "empty host", "retired host")  # these need more than one
TARGETS = {  # the points at which faults strike, with their relative frequencies
    "batch": 7,
    "exchange": 4,
    "mean": 1.5,
    "piece of the weights": 1.5,
    "block": 1,
    "save": 1.5,
    "last mean": 1,
    "last block": 1.5,
    "end": 1,
}
TARGETS_AFTER_A_DEATH = {"resume": 2, "join": 4, "handover": 2, "first batch": 4, "catch-up": 2}
TOPOLOGIES = {"matching": 3, "ring": 2, "random-ring": 1, "complete": 1, "exponential": 1}
SURVIVED = ("hang", "busy worker", "suspension", "reset", "one-sided reset", "partition", "broken route", "SIGUSR1")
LONG = 48  # steps: enough to fall behind by more than the protocol's limit of 20, and to come back


@dataclass(frozen=True)
class Fault:
    """It strikes `delay` seconds after any learner has reached `point` for the `count`th time.

    victim: "same" for that learner, "other", "first" for the first learner, "any", or a host's number.
        "rendezvous" is one that listens on its host's rendezvous port.
    seconds: for which it lasts.
    """

    kind: str
    point: str
    count: int
    delay: float
    victim: str | int
    seconds: float


@dataclass(frozen=True)
class Plan:
    """hosts: the number of learners on each. meet: the hosts in --meet.

    data: "loader" or "stream" for `intervals()` with data that can seek or not, or "epochs".
    saves_in_loop: as in the README, and not in a block after `checkpointing()`.
    logs_every_step: whether the script reads `is_first` and takes a `latest_mean` after each step.
    logs_mean_loss, averages_metric: whether the script calls `mean_of` after each step, and in each evaluation.
    agrees_before_training: whether it shares its configuration and takes a mean before the job has begun.
    saves_on_rank_0: whether the script asks for its rank instead of `is_first`, and has no `checkpointing()`.
    cannot_save: whether every writer raises the same error. must_fail: whether status 0 would be wrong.
    walking_weights: further weights, to which each learner adds noise in its first `walking_batches`.
    """

    hosts: tuple[int, ...]
    meet: tuple[int, ...]
    has_shared_disk: bool
    quorum: int
    keywords: dict
    steps: int
    evaluate_every: int
    checkpoint_every: int
    step_seconds: tuple[float, ...]
    latency: float
    bytes_per_second: float = 1e7
    evaluation_seconds: float = 0.3
    optimizer: str = "SGD"
    has_batch_norm: bool = False
    data: str = "stream"
    accumulate: int | None = None
    saves_in_loop: bool = False
    evaluates_last_step: bool = True
    logs_every_step: bool = False
    logs_mean_loss: bool = False
    averages_metric: bool = False
    agrees_before_training: bool = False
    min_learners: int | None = None
    saves_on_rank_0: bool = False
    cannot_save: bool = False
    must_fail: bool = False
    walking_weights: int = 0
    walking_batches: int = 0
    faults: list[Fault] = field(default_factory=list)

    @property
    def places(self):
        return sum(self.hosts)

    @property
    def is_asynchronous(self):
        return self.keywords["asynchronous"]

    @property
    def is_compressed(self):
        return self.keywords["compression"] != "none"

    @property
    def has_slow_links(self):
        """Whether means and handovers are rounded, and a weight is exchanged only now and then."""
        return self.walking_weights > 0

    @property
    def seconds_per_model(self):
        """The time in which a slow link carries the weights in float32. It is 0 for a fast link."""
        return 4 * self.walking_weights / self.bytes_per_second

    @classmethod
    def of(cls, seed):
        draw = random.Random(seed)
        steps = LONG if seed % 3 == 0 else draw.choice([6, 6, 12])
        # The cost of a job grows with the square of its learners
        frequencies = [62, 33, 5] if steps == LONG else [46, 40, 12, 1, 0.4, 0.3, 0.3]
        (places,) = draw.choices(range(2, 2 + len(frequencies)), frequencies)
        hosts = draw.choice([(places,), (1,) * places, (1,) * places, (places - places // 2, places // 2)])
        is_asynchronous, optimizer = draw.random() < 0.55, draw.choice(["SGD", "SGD", "AdamW"])
        compression = draw.choice([4, "auto"] if is_asynchronous else [4]) if draw.random() < 0.18 else "none"
        data = draw.choice(["loader", "loader", "stream", "epochs"])
        plan = cls(
            hosts=hosts,
            meet=tuple(range(len(hosts))) if draw.random() < 0.5 else (draw.randrange(len(hosts)),),
            has_shared_disk=len(hosts) == 1 or draw.random() < 0.5,
            quorum=places // 2 + 1 if draw.random() < 0.4 else 1,
            keywords={
                "asynchronous": is_asynchronous,
                "compression": compression,
                "local_checkpoints": draw.random() < 0.3,
                "rescale_updates": optimizer == "AdamW",
                "stall_timeout": STALL_TIMEOUT,
            },
            steps=steps,
            evaluate_every=steps // 2,
            checkpoint_every=draw.choice([steps // 2, steps // 2 - 1, 1000]),
            step_seconds=tuple(draw.choice([1, 1, 1.2, 3]) * 1.5 / steps for _ in range(places)),
            latency=draw.choice([0.001, 0.02]),
            optimizer=optimizer,
            has_batch_norm=draw.random() < 0.25,
            data=data,
            accumulate=None if data == "epochs" else draw.choice([None, 3]),
            saves_in_loop=draw.random() < 0.5,
            logs_every_step=draw.random() < 0.3,
            logs_mean_loss=draw.random() < 0.8 / steps,
            averages_metric=draw.random() < 0.4,
            cannot_save=(cannot_save := draw.random() < 0.03),
            must_fail=cannot_save,
        )
        plan.faults.extend(plan._draw_faults(draw))
        if draw.random() < 0.04:
            plan = plan._with_slow_links()
        if draw.random() < (0.7 if steps == LONG else 0.25) and not cannot_save:
            plan = replace(plan, faults=plan._draw_aimed_faults(draw))
        (plan.keywords["topology"],) = draw.choices(list(TOPOLOGIES), TOPOLOGIES.values())
        plan.keywords["slow_momentum"] = optimizer == "AdamW" and draw.random() < 0.5
        if draw.random() < 0.15 and steps != LONG and not (cannot_save or plan.walking_weights):
            # An aimed second fault often ends a diverged learner before anyone could use its weights
            plan = replace(plan, faults=[Fault("divergence", "batch", draw.randint(1, steps * places), 0, "same", 0)])
        return replace(plan, agrees_before_training=draw.random() < 0.1)

    def _with_slow_links(self):
        keywords = self.keywords | {"compression": 64}
        return replace(self, keywords=keywords, bytes_per_second=5e4, walking_weights=2**14, walking_batches=self.steps)

    def _draw_aimed_faults(self, draw):
        """Return faults that force a recovery, and usually another that strikes in it. Independent ones seldom do."""
        early, seconds = draw.randint(2, 3 * self.places), round(draw.uniform(1.5, 4), 1)
        batches = self.steps * self.places
        batch = draw.choice([batches // 2, batches, draw.randint(1, batches), draw.randint(1, batches)])
        divergence = [Fault("divergence", "batch", batch, 0, "same", 0)]
        lost_messages = [Fault("reset", "exchange", count, 0, "same", 0) for count in (early, early + 4)]
        blackout = [Fault("blackout", "batch", batch, 0, "any", 0.5)]
        late_join = [Fault("kill", "batch", early, 0, "any", 0), Fault("hang", "first batch", 1, 0, "same", seconds)]
        far_behind = [Fault("suspension", "batch", early, 0, "any", SILENCE + seconds)]
        cut_off = [Fault("partition", "batch", early, 0, "any", SILENCE + seconds)]
        long_block = [Fault("hang", "block", 1, 0, "same", seconds)]
        recoveries = [(divergence, ["divergence", "divergence", "repair", "handover"])]  # each with its moments
        if self.steps == LONG:
            recoveries += [(faults, ["catch-up", "join", "handover"]) for faults in (late_join, far_behind, cut_off)]
            recoveries.append((long_block if self.is_asynchronous else far_behind, ["repair", "repair", "join"]))
        else:
            recoveries += [(lost_messages, ["mean"]), (blackout, ["resume", "join", "handover"])]
        faults, moments = draw.choice(recoveries)
        second = self.draw_fault_in(moments, draw)
        return [*faults, second] if draw.random() < 0.85 else faults

    def draw_fault_in(self, moments, draw):
        """Return a fault that strikes at one of these points, in a save, or in the last mean."""
        return Fault(
            kind=draw.choice(["kill", "reset", "partition", draw.choice(self._kinds())]),
            point=(point := draw.choice([*moments, *moments, "save", "last mean"])),
            count=draw.randint(1, 3) if point in ("join", "handover", "save") else 1,
            delay=draw.choice([0, round(draw.uniform(0, 0.1), 3)]),
            victim=draw.choice(["same", "other"]),
            seconds=draw.choice([0.5, 2.5 * SILENCE, 1.5 * STALL_TIMEOUT]),
        )

    def _kinds(self):
        return [kind for kind in FAULTS if len(self.hosts) > 1 or kind not in OF_HOSTS]

    def _draw_faults(self, draw):
        batches, kinds = self.steps * self.places, self._kinds()
        (count,) = draw.choices(range(4), [1, 9, 7, 3])
        most = {"batch": batches, "exchange": batches // 2, "mean": 20 * self.places, "last block": self.places}
        most["piece of the weights"], targets = 6 * self.places, TARGETS
        for kind in draw.choices(kinds, [FAULTS[kind] for kind in kinds], k=count):
            (point,) = draw.choices(list(targets), targets.values())
            if kind not in SURVIVED:
                targets = TARGETS | TARGETS_AFTER_A_DEATH
            yield Fault(
                kind=kind,
                point=point,
                count=draw.randint(1, most.get(point, 2)),
                delay=draw.choice([0, 0, round(draw.uniform(0, 0.3), 3)]),
                victim=draw.choice(["same", "first", "any"]),
                seconds=draw.choice([0.5, 1.5 * SILENCE, 1.5 * STALL_TIMEOUT]),
            )
