"""What a step and `averaged()` cost on a simulated GPU beyond fused AdamW's, for the shapes of GPT-2.

Rank 0 prints a line of JSON for each case. Memory is in multiples of the weights. Kernels compute nothing here.
"""

import gc
import json
from contextlib import nullcontext
from unittest import mock

import torch
from simulated_gpu import count
from simulated_gpu.shapes import WithoutLibraries
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd import algorithms
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.buckets import Buckets
from tests.support.forms import IS_LONG

WIDTH, WARM_UP, STEPS = 768, 4, 20 if IS_LONG else 10
MATRICES = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
LAYER = [*MATRICES, *((columns,) for _, columns in MATRICES), *[(WIDTH,)] * 4]
SHAPES = [(50257, WIDTH), (1024, WIDTH), *LAYER * 12, (WIDTH,), (WIDTH,)]
COUNTERS = ("launches", "waits", "nccl_kernels")


def per_step(optimizer: torch.optim.Optimizer, model: nn.Module, is_scaled: bool) -> dict[str, float]:
    scaler = torch.amp.GradScaler(enabled=is_scaled)
    scaler.scale(torch.ones((), device="cuda"))
    for step in range(WARM_UP + STEPS):
        if step == WARM_UP:
            before = {name: count(name) for name in COUNTERS}
        model()
        scaler.step(optimizer)
        scaler.update()
    return {name: (count(name) - before[name]) / STEPS for name in COUNTERS}


class Weights(nn.ParameterList):
    __call__ = nn.Module.__call__

    def forward(self) -> None:
        """Hooks of the forward pass run, and no kernels."""


def measure(dtype: torch.dtype = torch.float32, is_scaled: bool = False, **options: str) -> dict[str, float]:
    model = Weights(torch.empty(shape, dtype=dtype, device="cuda") for shape in SHAPES)
    for p in model:
        p.grad = torch.empty_like(p)
    plain = torch.optim.AdamW(model.parameters(), fused=True)
    alone = per_step(plain, model, is_scaled)
    base, size = torch.cuda.memory_allocated(), sum(p.nbytes for p in model)
    communicators = count("communicators")
    state = {p: plain.state.pop(p) for p in model}  # or it would be broadcast
    optimizer = dpsgd.DecentralizedOptimizer(plain, model, **{"rescale_updates": False} | options)
    plain.state.update(state)
    optimizer.participant.checks.partners._weights_checked = True  # as after an update, which makes weights differ
    torch.cuda.reset_peak_memory_stats()  # the first steps count, since they check more than later ones
    costs = {name: value - alone[name] for name, value in per_step(optimizer, model, is_scaled).items()}
    costs["peak"] = (torch.cuda.max_memory_allocated() - base) / size
    if IS_LONG or not options:  # a coded mean takes longer than all the rest
        copied = count("bytes_to_host")
        with optimizer.averaged():
            costs["peak_averaged"] = (torch.cuda.max_memory_allocated() - base) / size
        costs["to_host"] = (count("bytes_to_host") - copied) / size
    costs["communicators"] = count("communicators") - communicators
    assert not optimizer.participant.timing.is_late, "that would spare the comparison of weights"
    optimizer.close()
    return {name: round(value, 3) for name, value in costs.items()}


def waits_with_buckets() -> int:
    """Return the host's waits in the later backward passes of a model that accelerate has prepared."""
    model = Weights([torch.empty(WIDTH, device="cuda")])
    buckets = Buckets(model, torch.distributed.group.WORLD, {})
    waits = []
    for _ in range(3):
        loss = model[0].sum()
        with buckets.armed(loss):
            loss.backward()
        waits.append(count("waits"))
    return waits[-1] - waits[0]


CASES = {
    "float32": {},
    "GradScaler": {"is_scaled": True},
    "bfloat16": {"dtype": torch.bfloat16},
    "compressed": {"compression": "bfloat16"},
    "rescaled": {"rescale_updates": True},
    "slow_momentum": {"rescale_updates": True, "slow_momentum": True},
    "compression=64": {"compression": 64},
    "compression=16, rescaled": {"compression": 16, "rescale_updates": True},
    "as on eight hosts": {"compression": 16, "rescale_updates": True},
}
torch.cuda.set_device(dpsgd.local_rank())
# The first steps copy gigabytes to host memory to make and check an equal start. They are not measured
mock.patch.object(Learners, "broadcast_").start()
mock.patch("horovod_dpsgd.script.state.state_sync.checksum", return_value=0).start()
algorithms.base.checksum = lambda _: 0  # a mock would keep the weights alive
mock.patch("horovod_dpsgd.algorithms.rescaling.slow_momentum.START_STEP", 0).start()
if not IS_LONG:
    del CASES["bfloat16"], CASES["compressed"], CASES["compression=16, rescaled"], CASES["as on eight hosts"]
for case, arguments in CASES.items():
    gc.collect()  # or the buffers of the last case would be freed during this one
    libraries = WithoutLibraries() if arguments.get("rescale_updates") else nullcontext()
    anchors = 3 if case == "as on eight hosts" else 1
    with libraries, mock.patch("horovod_dpsgd.gossip.codecs.signs.count_anchors", return_value=anchors):
        costs = measure(**arguments)
    if dpsgd.rank() == 0:
        print(json.dumps({"case": case} | costs))
assert waits_with_buckets() == 0
