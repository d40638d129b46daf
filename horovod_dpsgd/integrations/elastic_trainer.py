"""Trainer in an elastic job: it logs, evaluates, saves and ends by the step of the job, and not by its own."""

from __future__ import annotations

import sys
from typing import Any

from torch import Tensor
from transformers import DefaultFlowCallback, Trainer, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState

import horovod_dpsgd as dpsgd

BEST = ("best_metric", "best_global_step", "best_model_checkpoint")  # of TrainerState


class ElasticTrainer(Trainer):
    """A mixin, after that of `decentralized`."""

    def train(self, *args: Any, **kwargs: Any) -> Any:
        self.accelerator.awaits_training_loader = True  # also if a subclass makes that loader
        return super().train(*args, **kwargs)

    def get_train_dataloader(self) -> Any:
        self.accelerator.awaits_training_loader = True
        return super().get_train_dataloader()

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> Any:
        self.accelerator.awaits_training_loader = False
        _, steps_per_epoch, *others = super().set_initial_training_values(*args, **kwargs)
        self._flow, callbacks = _JobFlow(self, steps_per_epoch), self.callback_handler.callbacks
        callbacks[:] = [self._flow if isinstance(each, DefaultFlowCallback) else each for each in callbacks]
        return sys.maxsize, steps_per_epoch, *others  # a fast learner reads more epochs than the job has

    def _maybe_log_save_evaluate(self, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        steps = self.state.global_step - self._globalstep_last_logged
        if self.control.should_log and steps > 0:  # Trainer divides the sum of this learner's losses by these steps
            tr_loss *= steps / self._flow.own_steps
            self._flow.own_steps = 0
        super()._maybe_log_save_evaluate(tr_loss, *args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        super().save_model(*args, **kwargs)
        if self.is_in_train:  # all wait for the folder: it may be the best checkpoint, which they look for next
            dpsgd.init().mean_of(0)


class _JobFlow(DefaultFlowCallback):
    """Decides by the job's step. Its state is what a new learner must know to stop with the others, and load the best.

    own_steps: of this learner, since it has logged.
    """

    def __init__(self, trainer: Trainer, steps_per_epoch: int) -> None:
        self._trainer, self._steps_per_epoch, self.own_steps = trainer, steps_per_epoch, 0

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        (self._optimizer,) = self._trainer.accelerator.mean.optimizers
        self._optimizer.register_state(self._trainer.lr_scheduler, self)
        state.global_step = self._optimizer.steps_taken

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._before = state.global_step
        periods = [(state.eval_steps, args.eval_strategy), (state.save_steps, args.save_strategy)]
        for every in [state.max_steps, self._steps_per_epoch, *(n for n, by in periods if n and by == "steps")]:
            self._optimizer._run.stop_at((self._before // every + 1) * every)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self.own_steps += 1
        state.global_step = step = self._optimizer.steps_taken
        state.epoch = step / self._steps_per_epoch
        if step > self._before:
            super().on_step_end(args, state, control)
            if args.logging_strategy == "steps":
                control.should_log |= step // state.logging_steps > self._before // state.logging_steps
            if step % self._steps_per_epoch == 0 or control.should_training_stop:
                super().on_epoch_end(args, state, control)
        control.should_training_stop |= step >= state.max_steps

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """This learner's own epochs decide nothing."""

    def _stateful(self) -> list[Any]:
        return [each for each in self._trainer.callback_handler.callbacks if isinstance(each, ExportableState)]

    def state_dict(self) -> dict[str, Any]:
        best = {key: value for key, value in vars(self._trainer.state).items() if key in BEST}
        return {"best": best, "callbacks": [each.state()["attributes"] for each in self._stateful()]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self._trainer.state).update(state["best"])
        for callback, attributes in zip(self._stateful(), state["callbacks"], strict=True):
            vars(callback).update(attributes)
