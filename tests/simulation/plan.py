"""What a seed stands for: the options of a job, the habits of its script, and the faults that it meets."""

import random
from dataclasses import dataclass, field

SILENCE, STALL_TIMEOUT = 2.0, 6.0  # seconds. They are short because every heartbeat costs real time
FAULTS = {  # with their relative frequencies
    "kill": 4,
    "exception": 2,
    "hang": 2,
    "suspension": 2,
    "reset": 3,
    "partition": 3,
    "SIGTERM": 1,
    "SIGUSR1": 1,
    "preemption": 1,  # SIGTERM to the launcher. The host comes back
    "power failure": 2,  # the host vanishes without closing its connections, and comes back
    "empty host": 1,  # the same, but its disk is lost
    "retired host": 1,  # the same, but it stays away for as long as others train
}
OF_HOSTS = ("partition", "empty host", "retired host")  # these need more than one
TARGETS = ("mean", "save", "last mean", "last block", "end")
TARGETS_AFTER_A_FAULT = ("join", "first batch")  # only an earlier fault makes a learner join


@dataclass(frozen=True)
class Fault:
    """It strikes `delay` seconds after any learner has reached `point` for the `count`th time.

    victim: "same" for that learner, "first" for the first learner, "any", or a host's number.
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

    saves_in_loop: as in the README, and not in a block after `checkpointing()`.
    logs_every_step: whether the script reads `is_first` and takes a `latest_mean` after each step.
    logs_mean_loss, averages_metric: whether the script calls `mean_of` after each step, and in each evaluation.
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
    saves_in_loop: bool = False
    evaluates_last_step: bool = True
    logs_every_step: bool = False
    logs_mean_loss: bool = False
    averages_metric: bool = False
    cannot_save: bool = False
    must_fail: bool = False
    walking_weights: int = 1
    walking_batches: int = 0
    faults: list[Fault] = field(default_factory=list)

    @property
    def places(self):
        return sum(self.hosts)

    @classmethod
    def of(cls, seed):
        draw = random.Random(seed)
        # The cost of a job grows with the square of its learners
        (places,) = draw.choices(range(2, 9), [88, 80, 22, 5, 2, 1, 2])
        hosts = draw.choice([(places,), (1,) * places, (1,) * places, (places - places // 2, places // 2)])
        is_asynchronous, steps = draw.random() < 0.6, draw.choices([6, 12, 48], [10, 5, 1])[0]
        compression = draw.choice([4, "auto"] if is_asynchronous else [4]) if draw.random() < 0.25 else "none"
        plan = cls(
            hosts=hosts,
            meet=tuple(range(len(hosts))) if draw.random() < 0.5 else (draw.randrange(len(hosts)),),
            has_shared_disk=len(hosts) == 1 or draw.random() < 0.5,
            quorum=places // 2 + 1 if draw.random() < 0.4 else 1,
            keywords={
                "asynchronous": is_asynchronous,
                "compression": compression,
                "local_checkpoints": draw.random() < 0.3,
                "stall_timeout": STALL_TIMEOUT,
            },
            steps=steps,
            evaluate_every=steps // 2,
            checkpoint_every=draw.choice([steps // 2, steps // 2 - 1, 1000]),
            step_seconds=tuple(draw.choice([1, 1, 1.2, 3]) * 1.5 / steps for _ in range(places)),
            latency=draw.choice([0.001, 0.02]),
            saves_in_loop=draw.random() < 0.5,
            logs_every_step=draw.random() < 0.3,
            logs_mean_loss=draw.random() < 0.12,
            averages_metric=draw.random() < 0.4,
            cannot_save=(cannot_save := draw.random() < 0.03),
            must_fail=cannot_save,
        )
        plan.faults.extend(plan._draw_faults(draw))
        return plan

    def _draw_faults(self, draw):
        kinds = [kind for kind in FAULTS if len(self.hosts) > 1 or kind not in OF_HOSTS]
        (count,) = draw.choices(range(4), [1, 9, 7, 3])
        for number, kind in enumerate(draw.choices(kinds, [FAULTS[kind] for kind in kinds], k=count)):
            targets = TARGETS + TARGETS_AFTER_A_FAULT if number else TARGETS
            point = draw.choice(targets) if draw.random() < 0.6 else "batch"
            most = {"batch": self.steps * self.places, "mean": 20 * self.places, "last block": self.places}
            yield Fault(
                kind=kind,
                point=point,
                count=draw.randint(1, most.get(point, 2)),
                delay=draw.choice([0, 0, round(draw.uniform(0, 0.3), 3)]),
                victim=draw.choice(["same", "first", "any"]),
                seconds=draw.choice([0.5, 1.5 * SILENCE, 1.5 * STALL_TIMEOUT]),
            )
