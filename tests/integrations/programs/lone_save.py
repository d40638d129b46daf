"""Rank 0 alone calls Lightning's `trainer.save_checkpoint`, while the other rank goes on: lone_save.py FOLDER"""

import sys
from dataclasses import replace
from unittest import mock

import lightning
import torch
from lightning.pytorch.demos.boring_classes import BoringModel

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.lightning import DecentralizedStrategy

options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "limit_val_batches": 0}
trainer = lightning.Trainer(accelerator="cpu", strategy=DecentralizedStrategy(), max_steps=1, **options)
trainer.fit(BoringModel())
if trainer.is_global_zero:
    with mock.patch.object(dpsgd, "init", return_value=replace(dpsgd.init(), stall_timeout=1)):
        trainer.save_checkpoint(f"{sys.argv[1]}/model.ckpt")
else:
    trainer.strategy.barrier()
torch.distributed.barrier()
