"""Train `step_quality`'s Llama for one pass with real, asynchronous learners, of which one is killed halfway.

    horovod-dpsgd elastic --learners 4 \\
        python -m benchmarks.measurements.step_quality.real_job --data-dir NOVELS --slow-momentum
"""

import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd
from benchmarks.measurements.comparison.learner import language_task
from benchmarks.measurements.comparison.runs import TEXT_HELP, find_text
from benchmarks.measurements.step_quality.llama import Llama
from benchmarks.measurements.step_quality.training import BETA_1, CLIP_NORM, COMPRESSION, WARMUP, WEIGHT_DECAY
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error

# The best for DDP, and for four compressed learners
WIDTH = 32
BATCH = 128
LR = 0.016
BETA_2 = 0.99


@exit_on_user_error()
def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.step_quality.real_job", description=__doc__)
    parser.add_argument("--data-dir", type=Path, metavar="FOLDER", help=TEXT_HELP)
    parser.add_argument("--slow-momentum", action="store_true", help="pass slow_momentum=True")
    parser.add_argument("--seed", type=int, default=0, help="default: %(default)s")
    args = parser.parse_args()
    torch.set_flush_denormal(True)
    task = language_task(find_text(args.data_dir), width=64)
    llama = Llama(task.classes, WIDTH)
    steps = task.samples // BATCH
    model = nn.ParameterList(p.clone() for p in llama.split(llama.initial(args.seed)))
    adamw = torch.optim.AdamW(model, LR, (BETA_1, BETA_2), weight_decay=WEIGHT_DECAY, fused=True)
    optimizer = dpsgd.DecentralizedOptimizer(
        adamw, model, compression=COMPRESSION, asynchronous=True, rescale_updates=True, slow_momentum=args.slow_momentum
    )
    samples = TensorDataset(torch.arange(task.samples))
    sampler = DistributedSampler[int](samples, dpsgd.size(), dpsgd.rank(), seed=args.seed)
    loader = DataLoader(samples, BATCH // dpsgd.size(), sampler=sampler)
    is_victim = optimizer.steps_taken < steps / 4 and dpsgd.rank() == 1  # its replacement starts later
    for interval in optimizer.intervals(steps, loader, every=steps):
        for step, indices in interval:
            if is_victim and step >= steps / 2:
                os.kill(os.getpid(), signal.SIGKILL)
            (tokens,) = next(task.train_batches(indices))
            gradients = llama.gradients(nn.utils.parameters_to_vector(model)[None], tokens[None])
            for p, gradient in zip(model, llama.split(gradients[0]), strict=True):
                p.grad = gradient
            nn.utils.clip_grad_norm_(model, CLIP_NORM)
            done = (step + 1) / (steps + 1)
            optimizer.param_groups[0]["lr"] = LR * min(done / WARMUP, (1 - done) / (1 - WARMUP))
            optimizer.step()
    with optimizer.averaged(), torch.no_grad():
        if optimizer.is_first:
            tokens = torch.cat([tokens for (tokens,) in task.shard_batches("heldout", 0, 1)])
            print(f"held-out loss {llama.loss(nn.utils.parameters_to_vector(model)[None], tokens[None]):.4f}")


if __name__ == "__main__":
    main()
