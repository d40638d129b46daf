"""A plain DDP script: a language model of 1.2 million weights, with AdamW, clipping and a final save.

torchrun ... with_adamw.py DATA.pt SEED MODEL.pt
"""

import sys

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

VOCABULARY = 3000
CONTEXT = 16
WIDTH = 128
BATCH = 32  # of all ranks together
STEPS = 300


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        return self.head(self.layers(self.tokens(tokens) + self.positions, mask, is_causal=True)).transpose(1, 2)


def main(data: str, seed: int, output: str) -> None:
    dist.init_process_group("gloo")
    inputs, targets = torch.load(data)["train"]
    torch.manual_seed(seed)
    model = DistributedDataParallel(Network())
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-3, STEPS, pct_start=0.1, cycle_momentum=False)
    for batch in torch.randint(len(inputs), (STEPS, BATCH)):
        own = batch.chunk(dist.get_world_size())[dist.get_rank()]
        optimizer.zero_grad()
        functional.cross_entropy(model(inputs[own]), targets[own]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
    if dist.get_rank() == 0:
        torch.save(model.module.state_dict(), output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
