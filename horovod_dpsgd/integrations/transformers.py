"""DPSGD for Hugging Face's `Trainer` and its subclasses.

    from transformers import Trainer, TrainingArguments

    from horovod_dpsgd.integrations.transformers import decentralized

    DecentralizedTrainer = decentralized(Trainer)
    trainer = DecentralizedTrainer(model=model, args=TrainingArguments(...), train_dataset=data)

As always with Trainer, the data is divided among the learners, and each disk gets the checkpoints.
"""

import functools
import inspect
import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar, cast

import torch
import transformers
from accelerate import PartialState
from torch import Tensor
from transformers import Trainer, TrainerCallback, TrainingArguments

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.integrations import process_group, trainer_disks, warn_if_older
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator, callers
from horovod_dpsgd.integrations.disks import newest_folder
from horovod_dpsgd.integrations.elastic.trainer import ElasticTrainer
from horovod_dpsgd.integrations.listing import held_in
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.integrations.resuming import own_run
from horovod_dpsgd.integrations.token_weights import TokenWeights, were_counted_by_rank
from horovod_dpsgd.job.elastic.learners import refuse
from horovod_dpsgd.job.elastic.options import Options, ranks_per_learner
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes
from horovod_dpsgd.terminal.command_line import exit_on_user_error

GATHER_REWARDS = {"GRPOTrainer", "AsyncGRPOTrainer", "RLOOTrainer"}  # of TRL. A prompt's completions span the ranks


def decentralized[AnyTrainer: Trainer](trainer: type[AnyTrainer], **options: Any) -> type[AnyTrainer]:
    """Return a subclass of `trainer` (Trainer or a subclass of it) that trains by DPSGD. Collective.

    Call it before you create `TrainingArguments`, whose constructor detects the distributed setup.

    Args:
        trainer: The class to derive from.
        **options: The arguments of `DecentralizedOptimizer`, except `optimizer` and `model`.
    """
    warn_if_older(transformers, "4.56")
    if processes.is_elastic() and not hasattr(Trainer, "set_initial_training_values"):  # see ElasticTrainer
        refuse(f"transformers {transformers.__version__}", "pip install --upgrade transformers")
    if processes.is_elastic() and GATHER_REWARDS & {base.__name__ for base in trainer.__mro__}:
        _require_single_rank(trainer.__name__)
    process_group.imitate_torchrun()
    _pass_on_timeouts()
    callers.start()  # one rank alone may create a trainer
    bases: tuple[type, ...] = (_Decentralized, trainer, _FromAnyDisk)
    if processes.is_elastic():
        bases = (_Decentralized, ElasticTrainer, trainer)
    elif trainer is Trainer:
        bases = (_Decentralized, _FromAnyDisk)
    return cast("type[AnyTrainer]", type(f"Decentralized{trainer.__name__}", bases, {"dpsgd_options": options}))


@functools.cache
def _pass_on_timeouts() -> None:
    """Patch the two places that would have made the process group, which exists before the script names a timeout.

    A trainer is made too late for that: scripts wait in `main_process_first()` to prepare its data.
    """
    finish_arguments = TrainingArguments.__post_init__
    start_state = PartialState.__init__

    @functools.wraps(finish_arguments)
    def with_ddp_timeout(arguments: TrainingArguments) -> None:
        process_group.set_timeout(timedelta(seconds=arguments.ddp_timeout))
        finish_arguments(arguments)

    @functools.wraps(start_state)
    def with_timeout(state: PartialState, *args: Any, **kwargs: Any) -> None:
        process_group.set_timeout(kwargs.get("timeout"))
        start_state(state, *args, **kwargs)

    TrainingArguments.__post_init__ = with_ddp_timeout  # type: ignore[method-assign]
    PartialState.__init__ = with_timeout


@exit_on_user_error()  # after status 2 the launcher starts no replacement
def _require_single_rank(trainer: str) -> None:
    """Call it before the rendezvous, where a learner would wait for others that have already exited."""
    if Options.from_environment().places * ranks_per_learner() > 1:
        refuse(trainer, "it gathers the rewards of all ranks, so start a fixed group with torchrun or mpirun")


class _MeanAtTheEnd(TrainerCallback):
    """Comes before the other callbacks, some of which save or upload the model in `on_train_end`."""

    def __init__(self, mean: Mean) -> None:
        self._mean = mean

    def on_train_end(self, *_args: Any, **_kwargs: Any) -> None:
        self._mean.turn_on(keep_changes=True)


def _fixed_group() -> Learners | None:
    """Return all ranks, without a timeout, if there are several and they cannot leave."""
    return None if processes.is_elastic() or dpsgd.size() == 1 else dpsgd.init().without_timeout()


def _at_least_one(num_items: Any) -> Any:
    """A loss is divided by this rank's number of labels, which unlike the sum over all ranks may well be zero."""
    if isinstance(num_items, Tensor):
        return num_items.where(num_items != 0, 1)
    return 1 if num_items == 0 else num_items


def _takes_checkpoint_first(train: Callable[..., Any]) -> bool:
    """Return whether the first positional argument is `resume_from_checkpoint`, or is passed on in `*args`."""
    first = list(inspect.signature(train).parameters.values())[:1]
    return any(each.name == "resume_from_checkpoint" or each.kind is each.VAR_POSITIONAL for each in first)


class _FromAnyDisk(Trainer):
    """Comes directly before Trainer, because the `train` of a subclass may have other arguments and defaults."""

    _resuming: ExitStack
    _output_folder: trainer_disks.OutputFolder

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """A script that looks for a checkpoint itself gets another answer on each disk, so all ranks always ask."""
        ranks = _fixed_group()
        if ranks is None:
            return super().train(*args, **kwargs)
        # With multiple inheritance the next `train` may not be Trainer's, so the arguments keep their form
        is_positional = bool(args) and _takes_checkpoint_first(super().train)
        resume_from_checkpoint = args[0] if is_positional else kwargs.get("resume_from_checkpoint")
        held = trainer_disks.held_for(resume_from_checkpoint, self.args)
        with self._resuming:
            newest = self._resuming.enter_context(newest_folder(held, ranks))
            if newest and is_positional:
                args = (newest, *args[1:])
            elif newest:
                kwargs["resume_from_checkpoint"] = newest
            self._try_output_folder(ranks)
            return super().train(*args, **kwargs)

    def _try_output_folder(self, ranks: Learners) -> None:
        """Only warn if a host cannot write to it, because a callback may cancel every save. Collective."""
        self._output_folder = trainer_disks.OutputFolder()  # the script may have named another since the last `train`
        if self.args.save_strategy == "no":
            return
        try:
            self._output_folder.find_disks(self.args, ranks)
        except RecipeError as error:
            if ranks.rank == 0:
                log.warning("warning: %s. The job will fail when it saves a checkpoint", error)


class _Decentralized(Trainer):
    """A mixin that overrides a trainer's methods. Those that evaluate are collective."""

    dpsgd_options: ClassVar[Mapping[str, Any]]
    _is_local_save_due = False  # by a signal, in an elastic job
    _weighs_tokens = False
    _has_saved = False  # in this call of `train`

    def create_accelerator_and_postprocess(self) -> None:
        """Called when a trainer is created. Raises ValueError if its arguments were created too early."""
        if self.args.world_size != dpsgd.size() and not processes.is_elastic():
            raise ValueError("make TrainingArguments after decentralized(Trainer): these do not see the other learners")
        # With this option all would wait for the sum of their tokens in every step, so `TokenWeights` replaces it.
        # The arguments remember it, because a script may give them to another trainer
        is_lost = processes.is_elastic() and transformers.__version__.startswith("4.")  # it sees no other process
        if self.args.average_tokens_across_devices or is_lost:
            vars(self.args).update(average_tokens_across_devices=False, _dpsgd_weighs_tokens=True)
        self._weighs_tokens = hasattr(self.args, "_dpsgd_weighs_tokens") and dpsgd.size() > 1
        self._token_weights = TokenWeights()
        self._resuming = ExitStack()  # holds the copy of another disk's checkpoint, which the first step still reads
        self._output_folder = trainer_disks.OutputFolder()
        super().create_accelerator_and_postprocess()
        self.accelerator.__class__ = DecentralizedAccelerator  # Trainer has no option for another accelerator
        self.accelerator.decentralize(self.dpsgd_options, self.args.gradient_accumulation_steps)

    def get_batch_samples(self, *args: Any, **kwargs: Any) -> Any:
        batches, num_items = super().get_batch_samples(*args, **kwargs)
        if self._weighs_tokens and batches and num_items is not None:
            replica = next((each.participant.replica for each in self.accelerator.mean.optimizers), None)
            return batches, self._token_weights.divisor(num_items, len(batches), replica)
        return batches, _at_least_one(num_items)

    def _get_num_items_in_batch(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluation calls this instead of `get_batch_samples`."""
        num_items = super()._get_num_items_in_batch(*args, **kwargs)
        return num_items if torch.is_grad_enabled() else _at_least_one(num_items)

    def training_step(self, *args: Any, **kwargs: Any) -> Tensor:
        loss = super().training_step(*args, **kwargs)
        # Clipping all steps to one norm would undo their weights. The norm of a sum of noisy gradients grows with the
        # square root of their number, so this limit shrinks small and large batches alike
        self.accelerator.max_norm_factor = math.sqrt(self._token_weights.note_backward() or 1)
        return loss

    def _maybe_log_save_evaluate(self, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        """Make the loss a mean per token before Trainer reports it. Trainer gathers it from all ranks anyway."""
        is_logged = self.control.should_log and self.state.global_step > self._globalstep_last_logged
        is_reported = is_logged or self.control.should_training_stop
        if is_reported and (weight := self._token_weights.pop_mean_weight()) is not None:
            losses, weights = self.accelerator.gather(tr_loss.new_tensor([[tr_loss.item(), weight]])).sum(0).tolist()
            tr_loss.fill_(losses / (weights or 1))
        super()._maybe_log_save_evaluate(tr_loss, *args, **kwargs)

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train, then end DPSGD: the model holds the mean of the learners, or the best checkpoint."""
        self._has_saved = False
        self._token_weights = TokenWeights()
        self.callback_handler.callbacks.insert(0, _MeanAtTheEnd(self.accelerator.mean))
        try:
            output = super().train(*args, **kwargs)
        finally:
            self.remove_callback(_MeanAtTheEnd)
            self.accelerator.mean.turn_off()
        self.optimizer = self.accelerator.mean.optimizers[0].optimizer  # unwrapped, so that `train` can be called again
        self.model_wrapped = cast("torch.nn.Module", self.model)  # likewise
        self.accelerator._end_dpsgd()
        return output

    def _load_best_model(self) -> None:
        self.accelerator.mean.leave_training_weights()  # or the optimizer's next `eval()` would change the best weights
        ranks = _fixed_group()
        if ranks is None:
            super()._load_best_model()
            return
        has_it = trainer_disks.has_model(self.state.best_model_checkpoint, own_run(self.accelerator.mean.optimizers))
        have_it = ranks.gather(has_it, trainer_disks.LOADING_BEST)
        if any(have_it):
            with trainer_disks.sharing_changes(cast("torch.nn.Module", self.model), have_it.index(True), ranks):
                if has_it:
                    super()._load_best_model()
        else:
            super()._load_best_model()  # which warns
        if self.args.should_save and self.args.save_total_limit == 1 and not has_it:
            self.state.best_model_checkpoint = None  # or Trainer would delete all others on this disk, and then fail

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        with self.accelerator.mean.on(keep_changes=True):
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        with self.accelerator.mean.on(keep_changes=True):
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        folder = args[0] if args else kwargs.get("output_dir")
        with self.accelerator._saves.weights("save_model()"), self._output_folder.saving(self.args, folder):
            super().save_model(*args, **kwargs)

    # To resume exactly: learner 0's state is in Trainer's checkpoint, those of the others are saved next to it

    def _saves_locally(self) -> bool:
        """The best checkpoint is a result, so it holds the mean that was evaluated."""
        return self.accelerator.mean.has_local_checkpoints and self.state.best_global_step != self.state.global_step

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        self._resuming.close()
        ranks = _fixed_group()
        if ranks:
            self._output_folder.find_disks(self.args, ranks)  # a callback may save, whatever the `save_strategy`
        output = Path(self._get_output_dir(trial))
        run = own_run(self.accelerator.mean.optimizers)
        if ranks and not self._has_saved:
            trainer_disks.set_aside_other_runs(output, run, self, ranks)
        self._has_saved = True
        is_local = self._is_local_save_due or self._saves_locally()
        pushes = self.args.push_to_hub
        self.args.push_to_hub = pushes and not is_local  # one learner's weights are not the model
        try:
            with self.accelerator.mean.saving(is_local), self._output_folder.saving(self.args):
                if self.args.save_only_model and self.args.should_save and not processes.is_elastic():
                    trainer_disks.write_run(output / f"checkpoint-{self.state.global_step}", run)
                super()._save_checkpoint(model, trial)
        finally:
            self.args.push_to_hub = pushes
        if ranks and self.args.load_best_model_at_end:  # a rank notes only what its disk has, but all must load it
            paths = ranks.gather(self.state.best_model_checkpoint, "saving a checkpoint")
            latest = f"checkpoint-{self.state.best_global_step}"
            known = [path for path in (paths[ranks.rank], *paths) if path]
            self.state.best_model_checkpoint = max(known, key=lambda path: Path(path).name == latest, default=None)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        with self.accelerator.mean.off():
            super()._save_optimizer_and_scheduler(output_dir)
            self._token_weights.save(Path(output_dir), self.args.process_index, self._train_batch_size)
            self.accelerator.save_own(output_dir, also_first=self._output_folder.is_on_each_host)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:
            progress = self.accelerator.mean.optimizers[0].participant.state_sync.progress
            progress.run = int(held_in(Path(checkpoint)).run or progress.run)  # it may have no optimizer's state
            self.accelerator.load_own(checkpoint, _fixed_group())
            self._token_weights.load(Path(checkpoint), self.args.process_index, self._train_batch_size)
            if were_counted_by_rank(Path(checkpoint)) and not processes.is_elastic():
                self.accelerator.mean.optimizers[0].participant.align_ranks()
