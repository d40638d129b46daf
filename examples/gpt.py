"""Train a small GPT on the bytes of a text file, by steps, with Muon and AdamW. It needs PyTorch 2.9 or newer.

    horovod-dpsgd elastic --learners 4 examples/gpt.py TEXT [--steps 600] [--every 100] [--folder runs/gpt]

Learners may be slow, die or join at any time. The numbered lines are what differs from a DDP script.
"""

import argparse
from pathlib import Path

import torch
from torch import nn

import horovod_dpsgd as dpsgd

CONTEXT, WIDTH, BATCH = 32, 64, 16


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        options = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, **options) for _ in range(2))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, rows):
        x = self.tokens(rows[:, :-1].long()) + self.positions.weight
        for block in self.blocks:
            x = block(x, nn.Transformer.generate_square_subsequent_mask(CONTEXT), is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), rows[:, 1:].flatten().long())


def read(path):
    """Return an endless stream of this rank's training batches, and the validation rows."""
    rows = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT)
    held_out = min(512, len(rows) // 10)

    def stream(generator):
        while True:
            order = held_out + torch.randperm(len(rows) - held_out, generator=generator)
            for indices in order[dpsgd.rank() :: dpsgd.size()].split(BATCH):  # 1: the rank in the whole job
                yield rows[indices]

    return stream(torch.Generator().manual_seed(0)), rows[:held_out]


def muon_and_adamw(model, lr=0.04):
    matrices = [p for p in model.blocks.parameters() if p.ndim == 2]
    others = [p for p in model.parameters() if p not in set(matrices)]
    return [torch.optim.Muon(matrices, lr=lr), torch.optim.AdamW(others, lr=lr)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--every", type=int, default=100)
    parser.add_argument("--folder", type=Path, default="runs/gpt")
    args = parser.parse_args()
    batches, validation = read(args.text)
    torch.manual_seed(0)
    model, best = GPT(), args.folder / "best.pt"
    optimizer = dpsgd.DecentralizedOptimizer(  # 2: one wrapper for both optimizers
        muon_and_adamw(model), model, rescale_updates=True, asynchronous=True, compression="auto"
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / args.steps)
    optimizer.register_state(scheduler)  # 3: a replacement receives it

    with optimizer.checkpointing(args.folder, every=500):
        for interval in optimizer.intervals(args.steps, batches, every=args.every):  # 4: the steps of the job
            for _step, batch in interval:
                optimizer.zero_grad()
                model(batch).backward()
                optimizer.step()
                scheduler.step()
            with optimizer.averaged(), torch.no_grad():  # 5: all learners evaluate their mean
                loss = model(validation).item()
                if optimizer.is_first:
                    print(f"step {optimizer.steps_taken}: validation loss {loss:.3f}")
                    if not best.exists() or loss < torch.load(best)["loss"]:  # a variable would die with its learner
                        torch.save({"model": model.state_dict(), "loss": loss}, best.with_suffix(".tmp"))
                        best.with_suffix(".tmp").replace(best)
