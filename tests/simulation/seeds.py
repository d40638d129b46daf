"""What a seed stands for: a random plan, or a scenario with other options and one more fault.

Random faults seldom lead to a rare situation, and a scenario shows only one way out of it. Its variations show others.
"""

import random
from dataclasses import replace

from .plan import TOPOLOGIES, Plan
from .scenarios import SCENARIOS

VARIATION_EVERY = 4  # seeds
MOMENTS = ["join", "handover", "catch-up", "repair", "resume", "first batch"]


def plan_of(seed):
    number, remainder = divmod(seed, VARIATION_EVERY)
    if remainder != 1:
        return Plan.of(seed)
    plan, _ = list(SCENARIOS.values())[number % len(SCENARIOS)]
    return _vary(plan, random.Random(seed))


def _vary(plan, draw):
    optimizer = draw.choice(["SGD", "AdamW"])
    (topology,) = draw.choices(list(TOPOLOGIES), TOPOLOGIES.values())
    # After a lost piece of the weights, the mean of BatchNorm's statistics finds a new writer, and the job succeeds
    needs_single_mean = plan.must_fail and any(fault.kind == "late packets" for fault in plan.faults)
    plan = replace(
        plan,
        keywords={"topology": topology, "rescale_updates": optimizer == "AdamW"} | plan.keywords,
        optimizer=optimizer,
        has_batch_norm=draw.random() < 0.25 and not needs_single_mean,
        data=draw.choice(["loader", "stream"]),
        accumulate=draw.choice([None, 3]),
    )
    if plan.must_fail or plan.saves_on_rank_0 or any(fault.kind == "sys.exit(1)" for fault in plan.faults):
        return plan  # another fault or mean could change whether the job has to fail
    faults = [*plan.faults, plan.draw_fault_in(MOMENTS, draw)] if draw.random() < 0.7 else plan.faults
    return replace(plan, averages_metric=draw.random() < 0.4, faults=faults)
