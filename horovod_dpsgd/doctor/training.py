"""Train as a script does, and compare the result with the CPU's.

Each learner has one random gradient, and zeros after it. So the mean of the weights is known, whoever averages with
whom and when, and the learners must approach it.
"""

import statistics
import time
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.doctor.findings import Finding, human
from horovod_dpsgd.system.processes import is_elastic

STEPS = 40  # with options, since a compressed exchange averages only a share of the weights
PLAIN_STEPS = 6  # without options
TENSORS = 16
PAUSE = 0.05  # seconds between asynchronous steps, in which a slower partner can answer
MAX_LEFT = 0.9  # of the distance between the learners. Compressed exchanges of many learners mix slowly
MAX_ROUNDING = 0.25  # of a mean by codes, relative to the learners' distance from it
# of weights of size 1. Rounding can move a compressed number by a whole level
MAX_DRIFT = 1e-4
MAX_DIFFERENCE = 1e-2


class Model(nn.Module):
    """The gradient of its output is its input, so a step costs little more than its averaging."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.rows = nn.ParameterList(torch.zeros(width) for _ in range(TENSORS))

    def forward(self, gradient: Tensor) -> Tensor:
        return (self.weights() * gradient).sum()

    def weights(self) -> Tensor:
        return torch.stack(list(self.rows))


def check_training(title: str, nbytes: int, device: str, ranks: int, repeat: bool, **options: Any) -> list[Finding]:
    """Train learners of `ranks` ranks with `options`. repeat: also on the CPU, with a second optimizer. Collective."""
    job = dpsgd.init()
    learner, rank = divmod(dpsgd.rank(), ranks)
    noise = torch.randn(TENSORS, max(nbytes // 4 // TENSORS, 2**12), generator=torch.Generator().manual_seed(learner))
    gradient = noise + 2 * rank - (ranks - 1)  # these offsets cancel only if the learner averages its gradients
    named = {"topology": "matching", "ranks_per_learner": ranks} | options  # so that nothing else is chosen
    train = partial(_train, gradient, STEPS if options else PLAIN_STEPS, named)

    def distance(first: Tensor, second: Tensor) -> float:
        return float(job.mean_of(float((first - second).square().mean())) ** 0.5)

    own, averaged, cost = train(device)
    expected = job.mean(-noise)
    mean = job.mean(own)
    before = distance(-noise, expected)
    after = distance(own, expected)
    drift = distance(mean, expected)
    detail = f"on {device}: the mean is off by {drift:.1g}, the distance to it goes from {before:.2f} to {after:.2f}"
    is_right = drift <= MAX_DRIFT and after <= MAX_LEFT * before + MAX_DRIFT
    if (rounding := distance(averaged, mean)) > MAX_ROUNDING * after * ("compression" in options) + MAX_DRIFT:
        is_right = False
        detail = f"{detail}, averaged() is off by {rounding:.1g}"
    if repeat:
        difference = distance(own, train("cpu")[0])
        is_right &= difference <= MAX_DIFFERENCE
        detail += f", the CPU's weights differ by {difference:.1g}"
    detail += "; one learner has no partner" * (job.size == ranks)
    return [Finding("ok" if is_right else "FAIL", title, detail), Finding("ok", "cost of a step", cost)]


def _train(gradient: Tensor, steps: int, options: dict[str, Any], device: str) -> tuple[Tensor, Tensor, str]:
    """Return this learner's last weights, the learners' mean, and what a step has cost in words."""
    model = Model(gradient.shape[1]).to(device)
    gradient = gradient.to(device, copy=True)
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, **options)
    seconds = []
    cpu_seconds = []
    while optimizer.steps_taken < steps:
        start = time.perf_counter()
        cpu_start = time.process_time()
        optimizer.zero_grad()
        model(gradient).backward()
        optimizer.step()
        if device == "cuda":
            torch.cuda.synchronize()
        seconds.append(time.perf_counter() - start)
        if len(seconds) == 1:  # after a long first step, an asynchronous learner would give up its weights
            dpsgd.init().mean_of(0)
        gradient.zero_()
        time.sleep(PAUSE if options.get("asynchronous") else 0)
        cpu_seconds.append(time.process_time() - cpu_start)  # of all threads, which also answer during the pause
    with optimizer.averaged():
        mean = model.weights().detach().cpu()
    own = model.weights().detach().cpu()  # only now with the averages that were in flight
    if not is_elastic():  # there it would leave the job, whose means are still needed
        optimizer.close()
    step, cpu = (1e3 * statistics.median(values) for values in (seconds, cpu_seconds))
    return own, mean, f"{step:.3g} ms, and {cpu:.3g} ms of rank 0's CPU time, for {human(own.nbytes)} of weights"
