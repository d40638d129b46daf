"""Time what `slow_momentum` adds to a step of ResNet-18 on a CPU, with 16 images of 96 pixels."""

import time

import torch

from benchmarks.measurements.harness import models
from horovod_dpsgd.algorithms.rescaling.slow_momentum import INTERVAL, START_STEP, SlowMomentum
from horovod_dpsgd.report.table import median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser

ROUNDS = 5


def main() -> None:
    OneLineParser("python -m benchmarks.measurements.step_quality.momentum_cost", description=__doc__).parse_args()
    workload = models.make("resnet18", 16, 96, seed=0)
    model = workload.make_model()
    adamw = torch.optim.AdamW(model.parameters(), fused=True)
    momentum = SlowMomentum(adamw)
    factors = [2.0 for _ in model.parameters()]
    percentages = []
    for _ in range(1 + ROUNDS):  # the first allocates the state
        plain = added = 0.0
        for _ in range(INTERVAL):
            start = time.perf_counter()
            adamw.zero_grad()
            workload.loss(model).backward()
            adamw.step()
            stepped = time.perf_counter()
            momentum.step(START_STEP, 2.0, factors)
            plain = plain + stepped - start
            added = added + time.perf_counter() - stepped
        percentages.append(100 * added / plain)
    print(f"slow_momentum adds {median_and_range(percentages[1:], 1)} % to a step")


if __name__ == "__main__":
    main()
