"""Trainer on sequences of very different lengths: trainer_tokens.py FOLDER.

The model predicts one number. Sequences have one label 1 or nine labels 0, so the best prediction is 0.1 if all tokens
weigh the same, and 0.5 if all batches do.
"""

import sys

import pytest
import torch
from transformers import Trainer, TrainingArguments

from horovod_dpsgd.integrations.transformers import decentralized

DecentralizedTrainer, FOLDER = decentralized(Trainer), sys.argv[1]
DATA = [{"labels": torch.tensor(labels)} for labels in ([1] + [-100] * 8, [0] * 9)] * 80


class Constant(torch.nn.Module):
    def __init__(self, uses_count=True):
        super().__init__()
        self.value, self.uses_count = torch.nn.Parameter(torch.tensor([0.5])), uses_count

    def forward(self, labels, **kwargs):
        losses = self.losses(labels[labels >= 0])
        return {"loss": losses.sum() / (kwargs["num_items_in_batch"] if self.uses_count else len(losses))}

    def losses(self, labels):
        return (self.value - labels).square()


class Noisy(Constant):
    """As in a large model, each token has a large gradient in a direction of its own."""

    def __init__(self):
        super().__init__()
        self.directions = torch.nn.Parameter(torch.zeros(9))

    def losses(self, labels):
        return super().losses(labels) + 30 * self.directions[: len(labels)]


def arguments(**changes):
    usual = dict(per_device_train_batch_size=1, num_train_epochs=1, optim="sgd", learning_rate=0.05, max_grad_norm=0)
    return TrainingArguments(FOLDER, report_to="none", disable_tqdm=True, **usual | changes)


def trained(model, args, checkpoint=None, data=DATA):
    trainer = DecentralizedTrainer(model, args, train_dataset=data)
    trainer.train(checkpoint)
    return model.value.item(), trainer.state.log_history


shared = arguments(save_steps=70)
value, _ = trained(Constant(), shared)
assert value == pytest.approx(0.1, abs=0.04)
assert trained(Constant(), shared, f"{FOLDER}/checkpoint-70")[0] == value, "a resume is exact"
assert trained(Noisy(), arguments(max_grad_norm=1, learning_rate=0.7))[0] == pytest.approx(0.1, abs=0.04)
assert trained(Constant(), arguments(average_tokens_across_devices=False))[0] == pytest.approx(0.5, abs=0.1)

UNLABELLED = [{"labels": torch.full([9], -100)}] * 60
for model, data in ((Constant(), DATA + UNLABELLED), (Constant(uses_count=False), DATA)):
    _, (*logs, summary) = trained(model, arguments(learning_rate=0, max_steps=11, logging_steps=3), data=data)
    assert [*(log["loss"] for log in logs), summary["train_loss"]] == pytest.approx([0.25] * 4), "that of every token"
