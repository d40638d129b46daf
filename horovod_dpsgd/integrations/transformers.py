"""DPSGD for Hugging Face's `Trainer` and its subclasses.

    from transformers import Trainer, TrainingArguments

    from horovod_dpsgd.integrations.transformers import decentralized

    DecentralizedTrainer = decentralized(Trainer, rescale_updates=True)
    trainer = DecentralizedTrainer(model=model, args=TrainingArguments(...), train_dataset=data)

As always with Trainer, the data is divided among the learners, and learner 0 writes the files.
"""

from collections.abc import Mapping
from typing import Any, ClassVar, TypeVar, cast

import transformers
from torch import Tensor
from transformers import Trainer, TrainerCallback

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations import process_group, warn_if_older
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator
from horovod_dpsgd.integrations.elastic.trainer import ElasticTrainer
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.job.elastic.learners import refuse
from horovod_dpsgd.system import processes

AnyTrainer = TypeVar("AnyTrainer", bound=Trainer)


def decentralized(trainer: type[AnyTrainer], **options: Any) -> type[AnyTrainer]:
    """Return a subclass of `trainer` (Trainer or a subclass of it) that trains by DPSGD. Collective.

    Call it before you create `TrainingArguments`: they look for other processes.

    Args:
        trainer: the class to derive from.
        **options: the arguments of `DecentralizedOptimizer`, except `optimizer` and `model`.
    """
    warn_if_older(transformers, "4.56")
    if processes.is_elastic() and not hasattr(Trainer, "set_initial_training_values"):  # see ElasticTrainer
        refuse(f"transformers {transformers.__version__}", "pip install --upgrade transformers")
    process_group.imitate_torchrun()
    bases = (_Decentralized, ElasticTrainer, trainer) if processes.is_elastic() else (_Decentralized, trainer)
    return cast("type[AnyTrainer]", type(f"Decentralized{trainer.__name__}", bases, {"dpsgd_options": options}))


class _MeanAtTheEnd(TrainerCallback):
    """Comes before the other callbacks, some of which save or upload the model in `on_train_end`."""

    def __init__(self, mean: Mean) -> None:
        self._mean = mean

    def on_train_end(self, *_args: Any, **_kwargs: Any) -> None:
        self._mean.turn_on(keep_changes=True)


def _at_least_one(num_items: Any) -> Any:
    """A loss is divided by this rank's number of labels, which unlike the sum over all ranks may well be zero."""
    return num_items.where(num_items != 0, 1) if isinstance(num_items, Tensor) else 1 if num_items == 0 else num_items


class _Decentralized(Trainer):
    """A mixin that overrides a trainer's methods. Those that evaluate or save are collective."""

    dpsgd_options: ClassVar[Mapping[str, Any]]
    _is_local_save_due = False  # by a signal, in an elastic job

    def create_accelerator_and_postprocess(self) -> None:
        """Called when a trainer is created. Raises ValueError if its arguments were created too early."""
        if self.args.world_size != dpsgd.size() and not processes.is_elastic():
            raise ValueError("make TrainingArguments after decentralized(Trainer): these do not see the other learners")
        # Each learner counts its own tokens. With this option all would wait for their sum in every step
        self.args.average_tokens_across_devices = False
        super().create_accelerator_and_postprocess()
        self.accelerator.__class__ = DecentralizedAccelerator  # Trainer has no option for another accelerator
        self.accelerator.decentralize(self.dpsgd_options, self.args.gradient_accumulation_steps)

    def get_batch_samples(self, *args: Any, **kwargs: Any) -> Any:
        batches, num_items = super().get_batch_samples(*args, **kwargs)
        return batches, _at_least_one(num_items)

    def _get_num_items_in_batch(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluation calls this instead of `get_batch_samples`."""
        return _at_least_one(super()._get_num_items_in_batch(*args, **kwargs))

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train, then end DPSGD: the model holds the mean of the learners, or the best checkpoint."""
        self.callback_handler.callbacks.insert(0, _MeanAtTheEnd(self.accelerator.mean))
        try:
            output = super().train(*args, **kwargs)
        finally:
            self.remove_callback(_MeanAtTheEnd)
            self.accelerator.mean.turn_off()
        self.optimizer = self.accelerator.mean.optimizers[0].optimizer  # unwrapped, so that `train` can be called again
        self.accelerator.mean.keep()
        return output

    def _load_best_model(self) -> None:
        self.accelerator.mean.leave_training_weights()  # or the optimizer's next `eval()` would change the best weights
        super()._load_best_model()

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        with self.accelerator.mean.on(keep_changes=True):
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        with self.accelerator.mean.on(keep_changes=True):
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        with self.accelerator.averaged():
            super().save_model(*args, **kwargs)

    # To resume exactly: learner 0's state is in Trainer's checkpoint, those of the others are saved next to it

    def _saves_locally(self) -> bool:
        """The best checkpoint is a result, so it holds the mean that was evaluated."""
        return self.accelerator.mean.has_local_checkpoints and self.state.best_global_step != self.state.global_step

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        is_local, pushes = self._is_local_save_due or self._saves_locally(), self.args.push_to_hub
        self.args.push_to_hub = pushes and not is_local  # one learner's weights are not the model
        try:
            with self.accelerator.mean.saving(is_local):
                super()._save_checkpoint(model, trial)
        finally:
            self.args.push_to_hub = pushes

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        with self.accelerator.mean.off():
            super()._save_optimizer_and_scheduler(output_dir)
            self.accelerator.save_own(output_dir)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:
            self.accelerator.load_own(checkpoint)
