"""The validation loss of examples/gpt.py's model: torchrun --nproc-per-node 4 muon_against_ddp.py TEXT."""

import argparse
import runpy
import statistics
from contextlib import nullcontext
from itertools import islice
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd

WAYS = {"ddp": None, "dpsgd": "none", "compressed": 64}
parser = argparse.ArgumentParser()
parser.add_argument("text", type=Path)
parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
parser.add_argument("--lr", type=float, nargs="+", default=[0.04])
parser.add_argument("--seeds", type=int, default=3)
parser.add_argument("--steps", type=int, default=120)
args = parser.parse_args()
example = runpy.run_path(str(Path(__file__).parents[3] / "examples/gpt.py"))


def train(compression, lr, seed):
    torch.manual_seed(seed)
    stream, validation = example["read"](args.text)
    model = torch.nn.parallel.DistributedDataParallel(example["GPT"]())
    optimizers = example["muon_and_adamw"](model.module, lr)
    if compression:
        options = {"seed": seed, "rescale_updates": True, "compression": compression}
        optimizers = [dpsgd.DecentralizedOptimizer(optimizers, model, **options)]
    schedulers = [torch.optim.lr_scheduler.LambdaLR(each, lambda step: 1 - step / args.steps) for each in optimizers]
    for batch in islice(stream(seed * args.steps), args.steps):
        model.zero_grad()
        model(batch).backward()
        for each in [*optimizers, *schedulers]:
            each.step()
    with optimizers[0].averaged() if compression else nullcontext(), torch.no_grad():
        return model.module(validation).item()


torch.distributed.init_process_group("gloo")
for way in args.ways:
    for lr in args.lr:
        losses = [train(WAYS[way], lr, seed) for seed in range(args.seeds)]
        if dpsgd.rank() == 0:
            print(f"{way}, lr {lr}: {statistics.median(losses):.3f} ({min(losses):.3f} - {max(losses):.3f})")
