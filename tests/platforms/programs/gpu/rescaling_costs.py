"""What `rescale_updates` adds to a fused AdamW's step on a simulated GPU, for the shapes of Llama 3.2 1B.

Prints a line of JSON without the damping of gradients, and one with it. `peak` is in multiples of the weights.
Kernels compute nothing here.
"""

import json
from unittest import mock

import torch
from simulated_gpu import count
from simulated_gpu.shapes import WithoutLibraries

from horovod_dpsgd.algorithms.rescaling import Rescaler

WIDTH, KEYS, HIDDEN = 2048, 512, 8192
ATTENTION = [(WIDTH, WIDTH), (KEYS, WIDTH), (KEYS, WIDTH), (WIDTH, WIDTH)]
LAYER = [*ATTENTION, (HIDDEN, WIDTH), (HIDDEN, WIDTH), (WIDTH, HIDDEN), (WIDTH,), (WIDTH,)]
SHAPES = [(128256, WIDTH), *LAYER * 16, (WIDTH,)]
WARM_UP, STEPS = 5, 10

# Gradients have no values here. Real ones are mostly noise, which gives factors above 1
mock.patch.object(Rescaler, "_update_factors", lambda self: setattr(self, "factors", [2.0] * len(SHAPES))).start()
model = torch.nn.ParameterList(torch.empty(shape, device="cuda") for shape in SHAPES)
for p in model:
    p.grad = torch.empty_like(p)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
optimizer.step()
launches = count("launches")
optimizer.step()
of_adam = count("launches") - launches
base = torch.cuda.memory_allocated()
for damps in (False, True):
    rescaler = Rescaler(optimizer, model, lambda: 8, damps_gradients=damps)
    torch.cuda.reset_peak_memory_stats()
    for step in range(WARM_UP + STEPS):
        if step == WARM_UP:
            before = {name: count(name) for name in ("launches", "waits")}
        with WithoutLibraries(), rescaler.applied():
            optimizer.step()
    costs = {name: (count(name) - value) / STEPS for name, value in before.items()}
    costs["launches"] -= of_adam
    costs["peak"] = (torch.cuda.max_memory_allocated() - base) / sum(p.nbytes for p in model)
    print(json.dumps({"damps": damps} | {name: round(value, 3) for name, value in costs.items()}))
