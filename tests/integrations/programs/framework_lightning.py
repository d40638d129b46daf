"""`DecentralizedStrategy`: how samples are divided, and how a run is evaluated, saved and resumed.

The example runs in the same process, because importing the framework takes most of the time.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import pytorch_lightning
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint, ModelPruning, WeightAveraging
from lightning.pytorch.strategies import DDPStrategy, Strategy
from lightning.pytorch.tuner import Tuner
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.lightning import DecentralizedStrategy
from tests.support import problems
from tests.support.forms import run_example

FOLDER = Path(sys.argv[1])
SAMPLES, EPOCHS = 48, 3
learners = dpsgd.init()
inputs = torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(torch.arange(SAMPLES), inputs, inputs.prod(1))


class OfTheOtherPackage(pytorch_lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(3, 1)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return nn.functional.mse_loss(self.net(batch[1]).squeeze(1), batch[2])

    def on_train_epoch_end(self) -> None:
        self.own = problems.flat(self)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def check_the_package_pytorch_lightning() -> None:
    """Both packages are imported, and so far only this one has a module."""
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pytorch_lightning.Trainer(
        strategy=DecentralizedStrategy(), max_epochs=1, default_root_dir=FOLDER, **quiet
    )
    trainer.fit(module := OfTheOtherPackage(), DataLoader(DATA, batch_size=4))
    assert trainer.global_step == SAMPLES // (4 * learners.size)
    assert not torch.equal(*learners.gather(module.own))
    torch.testing.assert_close(problems.flat(module), learners.mean(module.own))
    assert issubclass(DecentralizedStrategy, Strategy), "LightningCLI asks for that"


check_the_package_pytorch_lightning()
run_example("examples/lightning_trainer.py", "max_epochs=8", "max_epochs=4")


class Module(LightningModule):
    """Records the samples that it is trained on."""

    def __init__(self, rate: float = 0.05) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
        self.rate = rate
        self.seen: list[int] = []

    def loss(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return nn.functional.mse_loss(self.net(batch[1]).squeeze(1), batch[2])

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        self.seen += batch[0].tolist()
        return self.loss(batch)

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("loss", self.loss(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.rate)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Watch(Callback):
    """Records after each epoch this learner's weights, the mean of all learners' weights, and the loss of the mean."""

    def __init__(self) -> None:
        self.own: dict[int, torch.Tensor] = {}
        self.mean: dict[int, torch.Tensor] = {}
        self.loss: dict[int, float] = {}

    def on_validation_start(self, trainer, module) -> None:
        if not trainer.sanity_checking:
            assert trainer.optimizers[0].algorithm.topology.name == "ring"
            self.own[trainer.current_epoch] = problems.flat(module)
            self.mean[trainer.current_epoch] = learners.mean(problems.flat(module))

    def on_validation_end(self, trainer, module) -> None:
        if not trainer.sanity_checking:
            self.loss[trainer.current_epoch] = trainer.callback_metrics["loss"].item()


def fit(name: str, *callbacks: Callback, rate: float = 0.05, ckpt_path: Path | None = None) -> tuple[Trainer, Watch]:
    watch = Watch()
    trainer = Trainer(
        strategy=DecentralizedStrategy(topology="ring", rescale_updates=True),
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        gradient_clip_val=1.0,
        precision="bf16-mixed",
        callbacks=[watch, *callbacks],
        default_root_dir=FOLDER / name,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    torch.manual_seed(1)
    loaders = DataLoader(DATA, batch_size=4, shuffle=True), DataLoader(DATA, batch_size=SAMPLES // 2)
    trainer.fit(Module(rate), *loaders, ckpt_path=ckpt_path)
    return trainer, watch


def loss_of(weights: torch.Tensor) -> float:
    module = Module()
    nn.utils.vector_to_parameters(weights, module.parameters())
    with torch.autocast("cpu", torch.bfloat16):
        return module.loss(DATA.tensors).item()


def saved(checkpoint: Path) -> torch.Tensor:
    module = Module()
    module.load_state_dict(torch.load(checkpoint, weights_only=True)["state_dict"])
    return problems.flat(module)


def check_training() -> Watch:
    checkpoints = ModelCheckpoint(monitor="loss", save_top_k=-1, save_last="link", filename="{epoch}")
    trainer, watch = fit("whole", checkpoints)
    assert trainer.global_step == EPOCHS * SAMPLES // (2 * 4 * 2), "two learners, batches of 4, two batches a step"
    assert max(trainer.optimizers[0].algorithm.rescaler.factors) > 1
    everyone = torch.tensor(learners.gather(trainer.lightning_module.seen)).view(learners.size, EPOCHS, -1)
    assert [sorted(everyone[:, epoch].flatten().tolist()) for epoch in range(EPOCHS)] == [list(range(SAMPLES))] * EPOCHS
    assert not torch.equal(everyone[:, 0], everyone[:, 1]), "each epoch has its own order"

    own = learners.gather(watch.own[EPOCHS - 1])
    assert not torch.equal(own[0], own[1])
    torch.testing.assert_close(problems.flat(trainer.lightning_module), watch.mean[EPOCHS - 1])
    for epoch, loss in watch.loss.items():
        assert loss == pytest.approx(loss_of(watch.mean[epoch]), rel=1e-2), "the mean is evaluated, on all samples"
        torch.testing.assert_close(saved(FOLDER / f"whole/checkpoints/epoch={epoch}.ckpt"), watch.mean[epoch])
    return watch


def check_resuming(whole: Watch) -> None:
    """Every learner ends with the same weights as in the uninterrupted run."""
    _, watch = fit("resumed", ckpt_path=FOLDER / "whole/checkpoints/epoch=0.ckpt")
    assert list(watch.own) == [1, 2]
    for epoch, weights in watch.own.items():
        assert torch.equal(weights, whole.own[epoch])


def check_changes_in_validation_last() -> None:
    """Each of three validations prunes half of what is left, and resets a bias. Other weights stay each learner's."""
    after_validation = []

    def reset(_trainer, module) -> None:
        module.net[2].bias.data.fill_(7.0)
        with module.trainer.strategy.averaged():  # the user's own block undoes its changes, here too
            module.net[0].bias.data.zero_()

    def look(_trainer, module) -> None:
        after_validation.append((module.net[2].bias.item(), learners.gather(module.net[0].bias.detach().clone())))

    hooks = LambdaCallback(on_validation_end=reset, on_train_epoch_end=look)
    options = {"parameter_names": ["weight"], "use_lottery_ticket_hypothesis": False, "prune_on_train_epoch_end": False}
    trainer, _ = fit("pruned", ModelPruning("l1_unstructured", amount=0.5, **options), hooks)
    assert [bias for bias, _ in after_validation] == [7.0] * EPOCHS
    assert not any(torch.equal(*biases) for _, biases in after_validation)
    module = trainer.lightning_module
    assert module.state_dict().keys() == Module().state_dict().keys(), "on_train_end has removed the masks"
    assert problems.flat(module).count_nonzero() == 32 // 2**EPOCHS + 9, "of 32 weights, and the 9 biases"


def check_on_train_end_sees_the_final_weights() -> None:
    """Also after a callback that replaces them by their average over time."""
    seen = []
    export = LambdaCallback(on_train_end=lambda _trainer, module: seen.append(problems.flat(module)))
    for before in ([], [WeightAveraging()]):
        trainer, watch = fit("exported", *before, export)
        torch.testing.assert_close(seen[-1], problems.flat(trainer.lightning_module))
        assert torch.allclose(seen[-1], watch.mean[EPOCHS - 1]) == (not before)


def check_an_early_end() -> None:
    trainer, _ = fit("early", EarlyStopping("loss", patience=1), rate=0.0)
    assert trainer.current_epoch == 2, "the second evaluation is no better than the first"


def check_other_orders_of_calls() -> None:
    """A search for the learning rate leaves the model as it was. Evaluation may come before training, and twice."""
    trainer = Trainer(
        strategy=DecentralizedStrategy(),
        max_epochs=4,  # of six batches, for the search
        default_root_dir=FOLDER / "orders",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    torch.manual_seed(1)
    module, loaders = Module(), (DataLoader(DATA, batch_size=4), DataLoader(DATA, batch_size=SAMPLES // 2))
    before = problems.flat(module)
    trainer.validate(module, loaders[1])
    found = Tuner(trainer).lr_find(module, *loaders, num_training=20, attr_name="rate").suggestion()
    assert learners.gather((module.rate, found)) == [(found, found)] * learners.size
    assert torch.equal(problems.flat(module), before)
    for epochs in (1, 2):
        trainer.fit_loop.max_epochs = epochs
        trainer.fit(module, *loaders)
        assert trainer.global_step == epochs * SAMPLES // (4 * learners.size)
        after = learners.gather(problems.flat(module))
        assert torch.equal(after[0], after[1])
        assert not torch.equal(after[0], before)
        before = after[0]
        assert trainer.validate(module, loaders[1])[0]["loss"] == pytest.approx(module.loss(DATA.tensors).item())


def check_loading_with_lightning_2_5() -> None:
    """Its strategies take the path alone."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DDPStrategy, "load_checkpoint", lambda _self, checkpoint_path: {"path": checkpoint_path})
        assert DecentralizedStrategy().load_checkpoint("a.ckpt") == {"path": "a.ckpt"}


watch = check_training()
check_resuming(watch)
check_changes_in_validation_last()
check_on_train_end_sees_the_final_weights()
check_an_early_end()
check_other_orders_of_calls()
check_loading_with_lightning_2_5()
