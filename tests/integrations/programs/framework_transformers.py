"""`decentralized(Trainer)`: how samples are divided, and how a run is evaluated, saved and resumed.

The example runs first, in the same process, because importing the framework takes most of the time.
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.transformers import decentralized
from tests.support import problems

runpy.run_path("examples/huggingface_trainer.py", run_name="__main__")
DecentralizedTrainer = decentralized(Trainer, topology="ring", rescale_updates=True)
FOLDER = Path(sys.argv[1])
SAMPLES, EPOCHS = 48, 3
STEPS = EPOCHS * SAMPLES // (2 * 4 * 2)  # two learners, batches of 4, two batches a step
learners = dpsgd.init()


class Net(nn.Module):
    """Records the samples that it is trained on. Its dropout shows whether a checkpoint restores the random state."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))
        self.seen: list[int] = []

    def forward(self, number: torch.Tensor, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            self.seen += number.tolist()
        outputs = self.net(inputs).squeeze(1)
        return {"loss": nn.functional.mse_loss(outputs, labels), "logits": outputs}


def samples(count: int) -> list[dict[str, torch.Tensor]]:
    inputs = torch.randn(count, 3, generator=torch.Generator().manual_seed(count))
    return [{"number": torch.tensor(i), "inputs": row, "labels": row.prod()} for i, row in enumerate(inputs)]


class Watch(TrainerCallback):
    """Records after each step this learner's weights, the mean of all learners' weights, and the loss of the mean."""

    def __init__(self) -> None:
        self.own: dict[int, torch.Tensor] = {}
        self.mean: dict[int, torch.Tensor] = {}
        self.loss: dict[int, float] = {}

    def on_step_end(self, args, state, control, model, optimizer, **kwargs) -> None:
        assert optimizer.optimizer.algorithm.topology.name == "ring"
        self.factors = optimizer.optimizer.algorithm.rescaler.factors
        self.own[state.global_step] = problems.flat(model)
        self.mean[state.global_step] = learners.mean(problems.flat(model))

    def on_evaluate(self, args, state, control, metrics, **kwargs) -> None:
        self.loss.setdefault(state.global_step, metrics["eval_loss"])


class TwoPoints(torch.optim.SGD):
    """Evaluates elsewhere than it trains, by a state that each learner has for itself: as schedule-free optimizers."""

    def __init__(self, parameters) -> None:
        super().__init__(parameters, lr=0.05, momentum=0.9)
        self.param_groups[0]["train_mode"] = True

    def train(self) -> None:
        self._move(True, 0.5)

    def eval(self) -> None:
        self._move(False, -0.5)

    def _move(self, train_mode: bool, by: float) -> None:
        if self.param_groups[0]["train_mode"] != train_mode:
            self.param_groups[0]["train_mode"] = train_mode
            for p, state in self.state.items():
                p.data.add_(state["momentum_buffer"], alpha=by)


def make(name: str, rate: float = 0.05, optimizer=None, **changes) -> tuple[Trainer, Watch]:
    watch = Watch()
    options = dict(
        output_dir=str(FOLDER / name),
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=rate,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        load_best_model_at_end=True,
        report_to="none",
        disable_tqdm=True,
    )
    torch.manual_seed(1)
    net, args = Net(), TrainingArguments(**options | changes)
    optimizers = (optimizer(net.parameters()) if optimizer else None, None)
    data = {"train_dataset": samples(SAMPLES), "eval_dataset": samples(16)}
    return DecentralizedTrainer(net, args, callbacks=[watch], optimizers=optimizers, **data), watch


def loss_of(weights: torch.Tensor) -> float:
    net = Net().eval()
    nn.utils.vector_to_parameters(weights, net.parameters())
    whole = {name: torch.stack([sample[name] for sample in samples(16)]) for name in ("number", "inputs", "labels")}
    return net(**whole)["loss"].item()


def saved(checkpoint: Path) -> torch.Tensor:
    net = Net()
    net.load_state_dict(load_file(checkpoint / "model.safetensors"))
    return problems.flat(net)


def check_training() -> tuple[Trainer, Watch]:
    trainer, watch = make("whole")
    trainer.train()
    assert trainer.state.global_step == trainer.state.max_steps == STEPS
    assert trainer.lr_scheduler.get_last_lr() == [0.0, 0.0]
    assert max(watch.factors) > 1

    everyone = torch.tensor(learners.gather(trainer.model.seen)).view(learners.size, EPOCHS, -1)
    assert [sorted(everyone[:, epoch].flatten().tolist()) for epoch in range(EPOCHS)] == [list(range(SAMPLES))] * EPOCHS
    assert not torch.equal(everyone[:, 0], everyone[:, 1]), "each epoch has its own order"

    own = learners.gather(watch.own[STEPS])
    assert not torch.equal(own[0], own[1])
    for step, loss in watch.loss.items():
        assert loss == pytest.approx(loss_of(watch.mean[step])), "the mean is evaluated, on all samples"
        torch.testing.assert_close(saved(FOLDER / "whole" / f"checkpoint-{step}"), watch.mean[step])
    best = min(watch.loss, key=watch.loss.__getitem__)
    assert trainer.state.best_model_checkpoint == str(FOLDER / "whole" / f"checkpoint-{best}")
    assert torch.equal(problems.flat(trainer.model), saved(FOLDER / "whole" / f"checkpoint-{best}"))
    return trainer, watch


def check_resuming(whole: Watch) -> None:
    """From the middle of the second epoch, every learner ends with the same weights as in the uninterrupted run."""
    trainer, watch = make("resumed")
    trainer.train(resume_from_checkpoint=str(FOLDER / "whole" / "checkpoint-4"))
    assert list(watch.own) == list(range(5, STEPS + 1))
    for step, weights in watch.own.items():
        assert torch.equal(weights, whole.own[step])


def check_an_early_end_and_another_start() -> None:
    trainer, _ = make("early", rate=0.0)
    trainer.add_callback(EarlyStoppingCallback(early_stopping_patience=1))
    trainer.train()
    assert trainer.state.global_step == 4, "the second evaluation is no better than the first"
    trainer.train()
    assert trainer.state.global_step == 4
    predictions = trainer.predict(samples(16))
    assert predictions.metrics["test_loss"] == pytest.approx(loss_of(problems.flat(trainer.model)))


def check_an_optimizer_with_evaluation_weights() -> None:
    """After training the model holds these weights: those of the last evaluation, or of the best."""
    for best in (False, True):
        trainer, watch = make(f"two-{best}", 0.05, TwoPoints, eval_steps=3, save_steps=3, load_best_model_at_end=best)
        trainer.train()
        loss = min(watch.loss.values()) if best else watch.loss[STEPS]
        assert loss_of(problems.flat(trainer.model)) == pytest.approx(loss)
        assert trainer.evaluate()["eval_loss"] == pytest.approx(loss)


def check_callbacks_and_weights_beside_the_model() -> None:
    """What `on_evaluate` changes lasts, and `on_train_end` sees the final weights, also those of a loss function."""
    of_loss, seen = nn.Parameter(torch.ones(2)), {}

    class Hooks(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs) -> None:
            seen["own"] = of_loss.detach().clone()

        def on_pre_optimizer_step(self, args, state, control, **kwargs) -> None:
            of_loss.grad = torch.full((2,), float(learners.rank))

        def on_evaluate(self, args, state, control, model, **kwargs) -> None:
            model.net[3].bias.data.fill_(state.global_step)

        def on_train_end(self, args, state, control, model, **kwargs) -> None:
            seen["at the end"] = problems.flat(model)

    def optimizer(parameters) -> torch.optim.Optimizer:
        return torch.optim.SGD([*parameters, of_loss], lr=0.05)

    options = {"eval_steps": 3, "save_strategy": "no", "load_best_model_at_end": False}
    trainer, _ = make("hooks", 0.05, optimizer, lr_scheduler_type="constant", **options)
    trainer.add_callback(Hooks)
    trainer.train()
    assert trainer.model.net[3].bias.item() == STEPS
    torch.testing.assert_close(seen["at the end"], problems.flat(trainer.model))
    assert not torch.equal(*learners.gather(seen["own"]))
    torch.testing.assert_close(of_loss.detach(), learners.mean(seen["own"]))


def check_arguments_made_too_early_are_refused() -> None:
    args = TrainingArguments(output_dir=str(FOLDER / "none"))
    args.distributed_state = None  # as in arguments made before the process group starts
    with pytest.raises(ValueError, match=r"make TrainingArguments after decentralized\(Trainer\)"):
        DecentralizedTrainer(Net(), args)


_, watch = check_training()
check_resuming(watch)
check_an_early_end_and_another_start()
check_an_optimizer_with_evaluation_weights()
check_callbacks_and_weights_beside_the_model()
check_arguments_made_too_early_are_refused()
