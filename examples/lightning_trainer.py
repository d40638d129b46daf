"""DPSGD in Lightning's Trainer: the numbered lines are what it adds.

    mpirun -np 2 python examples/lightning_trainer.py [FOLDER]

A small network tells the points of two spirals apart.
"""

import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

from horovod_dpsgd.integrations.lightning import DecentralizedStrategy  # 1


class Spirals(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(2, 64), torch.nn.ReLU(), torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2)
        )

    def forward(self, points: torch.Tensor) -> torch.Tensor:
        return self.net(points)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("accuracy", (self(batch[0]).argmax(1) == batch[1]).float().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


torch.manual_seed(0)
angle = torch.rand(4000) * 6
label = torch.randint(0, 2, (4000,))
radius = angle / 6 + 0.05 * torch.randn(4000)
points = torch.stack([radius * torch.cos(angle + 3.14 * label), radius * torch.sin(angle + 3.14 * label)], dim=1)
training = DataLoader(TensorDataset(points[:3000], label[:3000]), batch_size=50, shuffle=True)  # 50 for each learner
evaluation = DataLoader(TensorDataset(points[3000:], label[3000:]), batch_size=500)

best = ModelCheckpoint(monitor="accuracy", mode="max")
trainer = Trainer(
    strategy=DecentralizedStrategy(),  # 2
    max_epochs=8,
    check_val_every_n_epoch=2,
    callbacks=[best],
    default_root_dir=sys.argv[1] if len(sys.argv) > 1 else "runs/lightning_trainer",
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(Spirals(), training, evaluation)
if trainer.is_global_zero:
    print(f"accuracy {100 * best.best_model_score:.1f} % in {best.best_model_path}")
