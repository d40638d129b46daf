"""Make Trainer log, evaluate, save and end by the step of an elastic job, instead of by its own."""

import logging
import os
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR
from transformers import DefaultFlowCallback, Trainer, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.elastic.callbacks import ElasticCallbackHandler
from horovod_dpsgd.integrations.elastic.saving import (
    complete_checkpoint,
    note_checkpoint,
    numbered_folders,
    save_locally,
)
from horovod_dpsgd.integrations.listing import TRAINER_STATE, trainer_state
from horovod_dpsgd.integrations.token_weights import TokenWeights
from horovod_dpsgd.job.signals import DeferredSignals
from horovod_dpsgd.script.checkpoints.checkpoint import write_once
from horovod_dpsgd.script.state.registered import pack_json, unpack_json

log = logging.getLogger(__name__)

# The fields of TrainerState that do not follow from the step and the arguments, except for the history
FIELDS = ("best_metric", "best_global_step", "best_model_checkpoint", "num_input_tokens_seen", "total_flos")


class ElasticTrainer(Trainer):
    """A mixin that `decentralized` adds in an elastic job."""

    _hidden_output_dir = ""  # replaces `output_dir` while this learner writes a local checkpoint
    _is_local_save_due: bool
    _token_weights: TokenWeights

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._signals = DeferredSignals()
        self._saved_step = 0
        self.callback_handler.__class__ = ElasticCallbackHandler  # Trainer has no option for another one
        for callback in list(self.callback_handler.callbacks):
            if type(callback).__name__ == "JITCheckpointCallback":  # it would save on one learner, and end the job
                self.remove_callback(callback)
                callback.on_train_end(self.args, self.state, self.control)  # which restores the handler of SIGTERM

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        self.accelerator.awaits_training_loader = True  # also if a subclass makes that loader
        checkpoint = complete_checkpoint(resume_from_checkpoint, self.args)
        self._resumed = trainer_state(Path(checkpoint)) if checkpoint and checkpoint is not True else None
        if args:
            args = (checkpoint, *args)
        elif checkpoint:
            kwargs["resume_from_checkpoint"] = checkpoint
        with self._signals.listening() if getattr(self.args, "enable_jit_checkpoint", False) else nullcontext():
            output = super().train(*args, **kwargs)
        self._signals.deliver()
        return output

    def get_train_dataloader(self) -> Any:
        self.accelerator.awaits_training_loader = True
        return super().get_train_dataloader()

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> Any:
        self.accelerator.awaits_training_loader = False
        _, steps_per_epoch, *others = super().set_initial_training_values(*args, **kwargs)
        self._flow = _JobFlow(self, steps_per_epoch)
        callbacks = self.callback_handler.callbacks
        callbacks[:] = [self._flow if isinstance(each, DefaultFlowCallback) else each for each in callbacks]
        state = self._resumed
        if state:
            limit = self.args.max_steps
            if state["global_step"] >= limit if limit > 0 else state["epoch"] >= self.args.num_train_epochs:
                return 0, steps_per_epoch, *others  # Trainer would look for the end only after another step
        return sys.maxsize, steps_per_epoch, *others  # a fast learner reads more epochs than the job has

    def _maybe_log_save_evaluate(self, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        steps = self.state.global_step - self._globalstep_last_logged
        if self.control.should_log and steps > 0:  # Trainer divides the sum of this learner's losses by these steps
            tr_loss *= steps / self._flow.own_steps
            self._flow.own_steps = 0
        super()._maybe_log_save_evaluate(tr_loss, *args, **kwargs)
        if self._flow.is_asked_to_save:
            if self._saved_step != self.state.global_step:
                self._save_checkpoint(self.model, None)
            self._flow.is_asked_to_save = self._is_local_save_due = False
            self._signals.deliver()

    def _get_output_dir(self, trial: Any) -> str:
        return self._hidden_output_dir or str(super()._get_output_dir(trial))

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        """The first learner writes all files of a mean. If it dies meanwhile, the next one does."""
        state = self.state
        run = Path(self._get_output_dir(trial))
        folder = run / f"checkpoint-{state.global_step}"
        save = partial(super()._save_checkpoint, model, trial)
        of_earlier_run = trainer_state(folder)

        def write() -> None:
            if trainer_state(folder) in (None, of_earlier_run):  # else a learner has completed it before it died
                (folder / TRAINER_STATE).unlink(missing_ok=True)
                save()
                note_checkpoint(self.accelerator, folder)

        def write_to(hidden: str) -> None:
            self._hidden_output_dir = str(Path(hidden).parent)
            try:
                save()
            finally:
                self._hidden_output_dir = ""

        if self.accelerator.mean.is_left_out:
            save_locally(self.accelerator, folder, write_to, self._outdated(run))
        else:
            with self.accelerator.mean.pinned():
                if write_once(dpsgd.init(), lambda: self.args.should_save, write) is None:
                    log.warning("%s may not be saved: this learner could not average with the main process", folder)
        self._saved_step = state.global_step
        best = run / f"checkpoint-{state.best_global_step}"
        if trainer_state(best):
            state.best_model_checkpoint = os.path.join(self._get_output_dir(trial), best.name)

    def _push_from_checkpoint(self, checkpoint_folder: str) -> None:
        if self.hub_model_id is None:  # Trainer has set up the repository only on the main process of the start
            self.init_hf_repo()
        super()._push_from_checkpoint(checkpoint_folder)

    def _outdated(self, run: Path) -> list[Path]:
        """Return what `save_total_limit` deletes. After a signal the folders of nearby steps form one checkpoint."""
        state = self.state
        limit = self.args.save_total_limit
        if not limit or limit < 0 or self._is_local_save_due:
            return []
        earlier = {at: path for at, path in numbered_folders(run, "checkpoint-").items() if at < state.global_step}
        has_best = earlier.pop(state.best_global_step or 0, None) is not None
        return list(earlier.values())[::-1][max(0, limit - 1 - has_best) :]


class _JobFlow(DefaultFlowCallback):
    """Schedules logging, evaluation and saving by the job's step, instead of this learner's.

    Its state dict lets a new learner stop together with the others, load the best checkpoint, and report all logs.

    Attributes:
        own_steps: This learner's steps since it last logged.
        is_asked_to_save: Whether any learner has received a signal.
    """

    def __init__(self, trainer: ElasticTrainer, steps_per_epoch: int) -> None:
        self._trainer = trainer
        self._steps_per_epoch = steps_per_epoch
        self.own_steps = 0
        self.is_asked_to_save = False

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        (self._optimizer,) = self._trainer.accelerator.mean.optimizers
        self._optimizer.register_state(self._trainer.lr_scheduler, self, self._trainer._token_weights)
        self._max_steps = state.max_steps
        scheduler = self._trainer.lr_scheduler
        self._follow_job(args, state)
        is_by_epochs = args.max_steps <= 0 and self._trainer._created_lr_scheduler
        if self._offset and is_by_epochs and isinstance(scheduler, LambdaLR):
            scheduler.last_epoch = state.global_step + self._offset - 1  # Trainer has made it for epochs of this length
            scheduler.step()

    def _follow_job(self, args: TrainingArguments, state: TrainerState) -> None:
        """After a resume with another number of places the step continues, but is `_offset` behind the epochs."""
        state.global_step = step = self._optimizer.steps_taken
        loader = self._trainer.accelerator.training_loader
        self._offset = 0 if loader is None else loader.position(step) - step
        state.epoch = (step + self._offset) / self._steps_per_epoch
        state.max_steps = self._max_steps - (0 if args.max_steps > 0 else self._offset)

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._before = state.global_step
        stop_at = self._optimizer._run.stop_at
        periods = [(state.eval_steps, args.eval_strategy), (state.save_steps, args.save_strategy)]
        for every in [state.max_steps, *(n for n, by in periods if n and by == "steps")]:
            stop_at((self._before // every + 1) * every)
        stop_at(self._before + self._steps_per_epoch - (self._before + self._offset) % self._steps_per_epoch)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self.own_steps += 1
        # A learner that has just caught up must not repeat, alone, the evaluation or the save of the step it jumped to
        self._before = max(self._before, self._optimizer._run.progress.began_at or 0)
        self._follow_job(args, state)
        step = state.global_step
        if step > self._before:
            super().on_step_end(args, state, control)
            if args.logging_strategy == "steps":
                control.should_log |= step // state.logging_steps > self._before // state.logging_steps
            if (step + self._offset) % self._steps_per_epoch == 0 or control.should_training_stop:
                super().on_epoch_end(args, state, control)
        control.should_training_stop |= step >= state.max_steps
        of_mean, is_local = self._optimizer._run.requested_saves(self._trainer._signals, self._before, step)
        self.is_asked_to_save = of_mean or is_local
        # The others may be about to save the mean, and would wait for this learner
        self._trainer._is_local_save_due = is_local and not (of_mean or control.should_save)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Ignore this learner's own epochs: `on_step_end` handles those of the job."""

    def _stateful(self) -> list[Any]:
        return [each for each in self._trainer.callback_handler.callbacks if isinstance(each, ExportableState)]

    def state_dict(self) -> dict[str, Any]:
        fields = {key: value for key, value in vars(self._trainer.state).items() if key in FIELDS}
        callbacks = [each.state()["attributes"] for each in self._stateful()]
        return {"fields": fields, "callbacks": callbacks, "history": pack_json(self._trainer.state.log_history)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self._trainer.state).update(state["fields"])
        self._trainer.state.log_history = unpack_json(state["history"])
        for callback, attributes in zip(self._stateful(), state["callbacks"], strict=True):
            vars(callback).update(attributes)
