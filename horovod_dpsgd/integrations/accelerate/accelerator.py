"""The `Accelerator` for DPSGD, which hands each call to the module of this folder that is in charge of it."""

import copy
import inspect
from collections.abc import Callable, Mapping, Sized
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

import accelerate
import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import DistributedType, InitProcessGroupKwargs, is_compiled_module
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import SequentialSampler

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.integrations import process_group, warn_if_older
from horovod_dpsgd.integrations.accelerate import callers, unprepared
from horovod_dpsgd.integrations.accelerate.folders import delete_surplus, newest_numbered, newest_of
from horovod_dpsgd.integrations.accelerate.prepared_model import Use, without_wrapper
from horovod_dpsgd.integrations.accelerate.prepared_optimizer import PreparedOptimizer
from horovod_dpsgd.integrations.accelerate.saves import Saves
from horovod_dpsgd.integrations.accelerate.shared_models import SharedModels
from horovod_dpsgd.integrations.elastic.accelerate import TrainingLoader, isolate, should_log
from horovod_dpsgd.integrations.elastic.handover import register_checkpointed
from horovod_dpsgd.integrations.elastic.saving import load_locally, save_state_atomically
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.integrations.resuming import load_own, needs_own, own_run
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.script import choice, schedule_free
from horovod_dpsgd.script.checks.validation import LocalUpdates, check_arguments
from horovod_dpsgd.script.mean import Weights
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes
from horovod_dpsgd.system.checkpoint_files import write_state
from horovod_dpsgd.system.files import is_half_moved

OPTIONS = inspect.signature(DecentralizedOptimizer).parameters.keys() - {"optimizer", "model"}
DIVIDE_THE_MODEL = (DistributedType.DEEPSPEED, DistributedType.FSDP, DistributedType.MEGATRON_LM)


class DecentralizedAccelerator(Accelerator):
    """An `Accelerator` that prepares optimizers for DPSGD, and averages gradients only within a learner.

    `save_state`, `save_model` and `get_state_dict` give the mean of the learners' weights if every rank calls them. In
    a fixed group the main process may also call them alone, and then gets its own learner's weights.

    Args:
        *args: The positional arguments of `Accelerator`.
        **kwargs: The keyword arguments of `Accelerator`, and those of `DecentralizedOptimizer` except `optimizer`,
            `model` and `own_parameters`.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        timeout = None
        for handler in kwargs.get("kwargs_handlers") or ():
            if isinstance(handler, InitProcessGroupKwargs):
                timeout = handler.to_kwargs().get("timeout")
        process_group.imitate_torchrun(timeout)
        super().__init__(*args, **{name: value for name, value in kwargs.items() if name not in OPTIONS})
        self.decentralize({name: value for name, value in kwargs.items() if name in OPTIONS})

    def decentralize(self, options: Mapping[str, Any], trainer_accumulates: int | None = None) -> None:
        """Set the options of DecentralizedOptimizer. Raises ValueError if accelerate is set up to divide the model.

        Call it also after you change the class of an existing `Accelerator` to this one.

        Args:
            options: the arguments of `DecentralizedOptimizer`, except `optimizer` and `model`.
            trainer_accumulates: the batches of a step, if `Trainer` runs the loop and accumulates their gradients.
        """
        if self.distributed_type in DIVIDE_THE_MODEL:
            raise ValueError(f"{self.distributed_type.value} divides the model; in DPSGD each learner has a whole one")
        if options.get("own_parameters") is not None:
            raise ValueError("accelerate takes no own_parameters: keep a rank's own parameters out of prepared models")
        warn_if_older(accelerate, "1.10")
        callers.start()
        self.options = options
        self.mean = Mean()
        self._shared = SharedModels(options, self.mean)
        self._saves = Saves(self.mean, "accelerator" if trainer_accumulates is None else "trainer.accelerator")
        self.max_norm_factor = 1.0
        self._is_elastic = processes.is_elastic()
        self._trainer_accumulates = trainer_accumulates
        self.awaits_training_loader = trainer_accumulates is None
        self.training_loader: TrainingLoader | None = None
        self._start_trackers: Callable[[], None] = self._warn_of_no_trackers
        if self._is_elastic:
            isolate(self)

    @property
    def steps_accumulated(self) -> int:
        """The batches of an optimizer step."""
        return self._trainer_accumulates or self.gradient_accumulation_steps

    @property
    def is_main_process(self) -> bool:
        """As in `Accelerator`. In an elastic job the role can move, so read it each time that you need it."""
        return bool(super().is_main_process)

    def averaged(self, *others: Weights) -> AbstractContextManager[None]:
        """Inside the block the prepared models, and `others`, hold the mean of all learners. Collective.

        Args:
            *others: Additional weights to average, as for `DecentralizedOptimizer.averaged`.
        """
        return self.mean.on(*others)

    def no_sync(self, model: nn.Module) -> AbstractContextManager[None]:
        """As in `Accelerator`: inside the block the ranks of a learner do not average the gradients of `model`."""
        return self._shared.no_sync(model)

    def trigger_sync_in_backward(self, model: nn.Module) -> AbstractContextManager[None]:
        """As in `Accelerator`: a backward pass through `model` inside the block averages the gradients."""
        return self._shared.sync()

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        """As in `Accelerator`, with `loss` and `**kwargs`. Then a learner's first rank broadcasts its buffers."""
        with self._shared.backward_pass(loss, is_plain=kwargs.keys() <= {"retain_graph"}):
            super().backward(loss, **kwargs)
        unprepared.check_backward()

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2) -> Any:
        """As in `Accelerator`. Trainer adapts the limit to the tokens of each step, by `max_norm_factor`."""
        return super().clip_grad_norm_(parameters, max_norm * self.max_norm_factor, norm_type)

    # Preparing

    def prepare(self, *args: Any, device_placement: list[bool] | None = None) -> Any:
        """As in `Accelerator`, but models are prepared first: an optimizer needs its model on the final device."""
        order = sorted(range(len(args)), key=lambda index: self._priority(args[index]))
        placement = device_placement and [device_placement[index] for index in order]
        prepared = super().prepare(*(args[index] for index in order), device_placement=placement)
        return tuple(prepared[order.index(index)] for index in range(len(args))) if len(args) > 1 else prepared

    def _priority(self, thing: object) -> int:
        """An elastic job assumes that the first loader is the training loader, so shuffled loaders come first."""
        if isinstance(thing, nn.Module):
            return 0
        is_in_order = isinstance(getattr(thing, "sampler", None), SequentialSampler)
        return 2 if self._is_elastic and is_in_order else 1

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        """As in `Accelerator`. An elastic job gathers nothing, so it divides only the training data."""
        if not self._is_elastic:
            return super().prepare_data_loader(data_loader, *args, **kwargs)
        is_training = self.awaits_training_loader
        self.awaits_training_loader = False
        places = self.state.num_processes
        self.state.num_processes = places if is_training else 1
        loader = super().prepare_data_loader(data_loader, *args, **kwargs)
        self.state.num_processes = places
        if is_training and isinstance(data_loader.dataset, Sized):
            loader = self.training_loader = TrainingLoader(loader, self, None if self._trainer_accumulates else 0)
        return loader

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """As in `Accelerator`. A new learner of an elastic job takes over its state."""
        prepared = super().prepare_scheduler(scheduler)
        if self.mean.optimizers and prepared is not scheduler:
            self.mean.optimizers[0].register_state(scheduler)
        return prepared

    def prepare_model(
        self, model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> nn.Module:
        """As in `Accelerator`, with DistributedDataParallel over the ranks of a learner if all ranks call it."""
        module = without_wrapper(model)
        placed = super().prepare_model(module, device_placement, evaluation_mode=True)  # which leaves out only DDP
        has_own_ddp = any(isinstance(each, DistributedDataParallel) for each in module.modules())
        if evaluation_mode or has_own_ddp:
            return placed if model is module else model
        prepared = self._shared.add(module, placed, self.ddp_handler)
        unprepared.watch(module, self._shared.use, self._shared.averages_over_job(module))
        return prepared

    def unwrap_model(self, model: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
        """As in `Accelerator`."""
        model = without_wrapper(model, keeps_compiled=True)
        if is_compiled_module(model):  # accelerate takes DDP out of it in the same way
            model._orig_mod = without_wrapper(model.get_submodule("_orig_mod"), keeps_compiled=True)
        return super().unwrap_model(model, *args, **kwargs)

    def prepare_optimizer(
        self, optimizer: torch.optim.Optimizer, device_placement: bool | None = None
    ) -> AcceleratedOptimizer:
        """Wrap the optimizer in DecentralizedOptimizer. With several learners, raises ValueError without its model."""
        if isinstance(optimizer, AcceleratedOptimizer):
            return super().prepare_optimizer(optimizer, device_placement=False)
        self._shared.use.is_trained = True
        self._shared.use.is_stepped = False  # by a search for the learning rate
        models = self._models_of(optimizer)
        if not models and self._shared.is_one_learner:  # no learner needs its weights
            return super().prepare_optimizer(optimizer, device_placement)
        if not models:
            raise ValueError("prepare the model together with its optimizer, or before it")
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        check_arguments(optimizer, model)
        optimizer.load_state_dict(optimizer.state_dict())  # moves its state to the device of the model
        choice.of_frameworks.update(models)
        wrapped = DecentralizedOptimizer(optimizer, model, **self.options)
        wrapped.participant.state_sync.name_run()
        wrapped.participant.usage.averaged_by = self._saves.averaged_by
        wrapped.participant.checks.partners.has_named_rates = self.scaler is not None  # overflows differ
        self._shared.follow(wrapped.participant, models)
        if self.ddp_handler is None or self.ddp_handler.broadcast_buffers is not False:
            for each in models:
                wrapped.participant.usage.share_buffers(each)
        if self._is_elastic:  # its checkpoints hold only rank 0's state, so no rank may have a part of its own
            wrapped._updates = LocalUpdates(optimizer, is_trusted=is_of_pytorch(optimizer))
            with_models = self._trainer_accumulates is None  # Trainer saves only the model that it trains
            wrapped._run.before_training.append(partial(register_checkpointed, self, wrapped, with_models))
        wrapped.register_state(*filter(None, [self.scaler]))
        self.mean.optimizers.append(wrapped)
        unprepared.note_prepared(wrapped.participant)
        prepared = super().prepare_optimizer(wrapped, device_placement=False)
        prepared.__class__ = PreparedOptimizer
        return prepared

    def _models_of(self, optimizer: torch.optim.Optimizer) -> list[nn.Module]:
        held = {id(p) for group in optimizer.param_groups for p in group["params"]}
        return [model for model in self._models if any(id(p) in held for p in model.parameters())]

    def free_memory(self, *objects: Any) -> Any:
        """As in `Accelerator`. From now on the models hold the mean of the learners. Collective."""
        self._end_dpsgd()
        return super().free_memory(*objects)

    def _end_dpsgd(self) -> None:
        """Leave the mean in the models of the prepared optimizers, and stop averaging. Collective."""
        for module in self._shared.release():  # its ranks would train alone from now on
            unprepared.watch(module, Use(is_trained=True))
        for optimizer in self.mean.optimizers:  # their training has ended, so one rank may go on alone
            unprepared.forget(optimizer.algorithm.model)
        self.mean.keep()

    # Tracking. In an elastic job a process may become the main one at any time, and starts its trackers then

    def init_trackers(self, *args: Any, **kwargs: Any) -> None:
        """As in `Accelerator`. In an elastic job, call it on every rank."""
        self._start_trackers = partial(super().init_trackers, *args, **kwargs)  # only the main process does anything
        self._start_trackers()

    def log(self, *args: Any, **kwargs: Any) -> None:
        """As in `Accelerator`."""
        if not self.trackers:
            self._start_trackers()
        if not self._is_elastic or should_log():
            super().log(*args, **kwargs)

    def get_tracker(self, *args: Any, **kwargs: Any) -> Any:
        """As in `Accelerator`."""
        if not self.trackers:
            self._start_trackers()
        return super().get_tracker(*args, **kwargs)

    def _warn_of_no_trackers(self) -> None:
        if self._is_elastic and self.log_with and self.is_main_process:
            log.warning("this learner is now the main process, but cannot log: call init_trackers() on every rank")
            self._start_trackers = lambda: None

    # Saving

    def save(self, obj: Any, *args: Any, **kwargs: Any) -> None:
        """As in `Accelerator`. The job fails at its end if only an unprepared optimizer has trained the model."""
        unprepared.check_save(obj)
        super().save(obj, *args, **kwargs)

    def get_state_dict(self, model: nn.Module, unwrap: bool = True) -> dict[str, Any]:
        """Return a copy of the mean of the learners, if every rank calls it."""
        unprepared.check_save(model)
        with self._saves.weights("get_state_dict()"):
            return copy.deepcopy(super().get_state_dict(model, unwrap))

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the mean of the learners, if every rank calls it."""
        unprepared.check_save([args, kwargs], may_be_search=False)
        with self._saves.weights("save_model()"):
            super().save_model(*args, **kwargs)

    def save_state(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Save the mean, and the state that each learner needs to resume exactly, if every rank calls it."""
        unprepared.check_save(self._models)
        save = super().save_state
        if self._is_elastic:
            return save_state_atomically(self, output_dir, lambda folder: save(folder, *args, **kwargs))
        folder = self._save_in_fixed_group(partial(save, output_dir, *args, **kwargs))
        project = self.project_configuration
        if project.automatic_checkpoint_naming and project.total_limit is not None and not self.is_main_process:
            delete_surplus(Path(folder), project.total_limit, own_run(self.mean.optimizers))
        return folder

    def _save_in_fixed_group(self, save: Callable[[], Any]) -> Any:
        if self._saves.needs_mean("save_state()"):
            with self.mean.off(), self.mean.saving(self.mean.has_local_checkpoints):
                folder = save()
                self.save_own(folder)
            return folder
        with self._saves.without_mean("save_state()"):
            folder = save()
            if self._shared.is_one_learner and any(map(ddp.ignored, self._models)):  # so its ranks differ
                self._write_own(folder)
            elif self.is_main_process:  # the others must not resume from an earlier checkpoint in this folder
                for path in Path(folder).glob("learner_*.pt"):
                    if path.stem.removeprefix("learner_").isdigit():
                        path.unlink()
        self._saves.wait_for_files(self._shared.job, "save_state()")
        return folder

    def load_state(self, input_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Resume exactly; with another number of learners, start from the saved mean. Collective."""
        if input_dir is not None and is_half_moved(Path(input_dir)):
            raise DataError(f"{input_dir} is incomplete: its save has not finished. Load an earlier checkpoint")
        training = [each for each in self.mean.optimizers if schedule_free.is_training(each.optimizer)]
        folders: list[str] = []
        hook = self.register_load_state_pre_hook(lambda _models, folder: folders.append(folder))
        job = self._shared.job
        ranks = job.without_timeout() if self._saves.is_called_by_all(job, "load_state()") else None
        if input_dir is None and self.project_configuration.automatic_checkpoint_naming:
            found = newest_numbered(Path(self.project_dir, "checkpoints"), ranks)
        else:
            found = newest_of(input_dir, ranks)
        with found as newest:
            super().load_state(newest or input_dir, *args, **kwargs)
            hook.remove()
            self.load_own(folders[0], ranks)
        for optimizer in training if self._is_elastic else ():  # it was saved at its evaluation weights
            optimizer.train()
        if self.training_loader is not None and self.mean.optimizers:
            self.training_loader.resume()

    def save_own(self, folder: str | Path, also_first: bool = False) -> None:
        """Save this learner's weights and optimizer state. Those of learner 0 are in the checkpoint itself.

        An elastic job has these only in local checkpoints (see `save_locally`).

        Args:
            folder: That of the checkpoint.
            also_first: Whether rank 0 saves too: a copy of another disk's checkpoint may replace its own.
        """
        self._write_own(folder, also_first)
        self.wait_for_everyone()  # here without a time limit; in the next step the stall timeout would end the job

    def _write_own(self, folder: str | Path, also_first: bool = False) -> None:
        if (self.process_index > 0 or also_first) and not self._is_elastic:
            Path(folder).mkdir(parents=True, exist_ok=True)  # learner 0 may not have created it yet
            write_state(self._own_file(folder), [optimizer.state_dict() for optimizer in self._decentralized()])

    def _decentralized(self) -> list[PreparedOptimizer]:
        return [optimizer for optimizer in self._optimizers if isinstance(optimizer, PreparedOptimizer)]

    def load_own(self, folder: str | Path, ranks: Learners | None = None) -> None:
        """Load the result of `save_own`, after the checkpoint is loaded.

        Args:
            folder: That of the checkpoint.
            ranks: All ranks of a fixed group, if all make this call.
        """
        if self._is_elastic:
            for optimizer in self.mean.optimizers:
                load_locally(optimizer, Path(folder))
            return
        optimizers = [prepared.optimizer for prepared in self._decentralized()]
        states = None
        if needs_own(optimizers, self.process_index) and self._own_file(folder).exists():
            states = torch.load(self._own_file(folder), map_location="cpu", weights_only=True)
        load_own(optimizers, states, ranks)

    def _own_file(self, folder: str | Path) -> Path:
        return Path(folder) / f"learner_{self.process_index}.pt"
