"""Train a small GPT on the bytes of a text file, by steps, with Muon and AdamW.

    horovod-dpsgd elastic --learners 4 examples/gpt.py TEXT [--steps 600] [--accumulate 2] [--folder runs/gpt]

Learners may be slow, die or join at any time, and the same command resumes the run with any number of them.
The numbered lines are what differs from a DDP script.
"""

import argparse
from itertools import chain, count, islice
from pathlib import Path

import torch
from torch import nn

import horovod_dpsgd as dpsgd

CONTEXT = 32
WIDTH = 64
BATCH = 16


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(256, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        options = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, **options) for _ in range(2))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, rows):
        x = self.tokens(rows[:, :-1].long()) + self.positions.weight
        for block in self.blocks:
            x = block(x, nn.Transformer.generate_square_subsequent_mask(CONTEXT), is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), rows[:, 1:].flatten().long())


def read(path):
    """Return a function that makes an endless stream of this rank's training batches, and the validation rows."""
    rows = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT)
    held_out = min(512, len(rows) // 10)
    validation = rows[:held_out]
    training = rows[held_out:]

    def stream(skipped_batches):
        generator = torch.Generator().manual_seed(0)
        order = chain.from_iterable(torch.randperm(len(training), generator=generator).tolist() for _ in count())
        rank = dpsgd.rank()  # 1: the rank in the whole job
        world_size = dpsgd.size()
        own = islice(order, skipped_batches * BATCH * world_size + rank, None, world_size)
        while True:
            yield training[list(islice(own, BATCH))]

    return stream, validation


def muon_and_adamw(model, lr=0.04):
    matrices = [p for p in model.blocks.parameters() if p.ndim == 2]
    others = [p for p in model.parameters() if p not in set(matrices)]
    return [torch.optim.Muon(matrices, lr=lr), torch.optim.AdamW(others, lr=lr)]


def save(state, path):
    """A learner may die while it writes, so the file appears only when it is complete."""
    torch.save(state, path.with_suffix(".tmp"))
    path.with_suffix(".tmp").replace(path)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--accumulate", type=int, default=2, help="micro-batches in a step")
    parser.add_argument("--every", type=int, default=100, help="steps between two evaluations")
    parser.add_argument("--log-every", type=int, default=20, help="steps between two lines with the training loss")
    parser.add_argument("--folder", type=Path, default="runs/gpt")
    args = parser.parse_args()
    stream, validation = read(args.text)
    torch.manual_seed(0)
    model = GPT()
    optimizer = dpsgd.DecentralizedOptimizer(  # 2: one wrapper for both optimizers
        muon_and_adamw(model), model, asynchronous=True, compression="auto"
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / args.steps)
    optimizer.register_state(scheduler)  # 3: a replacement receives it

    with optimizer.checkpointing(args.folder, every=500):  # 4: resumes, saves, and saves on SIGTERM
        logged = optimizer.steps_taken
        intervals = optimizer.intervals(args.steps, stream, args.every, accumulate=args.accumulate, batch_size=BATCH)
        for interval in intervals:  # 5: the steps of the job, and the position in the data
            for step, batches in interval:
                optimizer.zero_grad()
                training_loss = 0.0
                for batch in batches:
                    loss = model(batch) / args.accumulate
                    loss.backward()
                    training_loss += loss.detach()
                optimizer.step()
                scheduler.step()
                if step >= logged + args.log_every:  # not `step % n`: an asynchronous job's step can skip a value
                    logged = step
                    print(f"step {step}: training loss {training_loss:.3f} on rank {dpsgd.rank()}", flush=True)

            with optimizer.averaged(), torch.no_grad():  # 6: all learners evaluate their mean
                validation_loss = model(validation).item()
                if optimizer.is_first:
                    print(f"step {optimizer.steps_taken}: validation loss {validation_loss:.3f}", flush=True)
                optimizer.keep_best(args.folder / "best.pt", validation_loss)  # 7: on every disk

    with optimizer.averaged():  # 8: the final model is the mean, too
        if optimizer.is_first:
            save(model.state_dict(), args.folder / "model.pt")
