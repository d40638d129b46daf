"""DPSGD for Lightning's `Trainer`, from the package `lightning` or `pytorch_lightning`.

    from horovod_dpsgd.integrations.lightning import DecentralizedStrategy

    trainer = Trainer(strategy=DecentralizedStrategy())

As always with Lightning, the data is divided among the learners, and each disk gets the checkpoints.

If both packages are imported, the one whose `LightningModule` the script has subclassed is used.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.integrations import disks, lightning_names, process_group, warn_if_older
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.integrations.resuming import load_own, own_run
from horovod_dpsgd.job.disks import Disks, warn_if_lost_at_requeue
from horovod_dpsgd.job.elastic.learners import refuse
from horovod_dpsgd.pytorch import scaler
from horovod_dpsgd.script import choice
from horovod_dpsgd.script.mean import Weights
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes
from horovod_dpsgd.system.checkpoint_choice import Held

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.plugins.environments import LightningEnvironment
    from lightning.pytorch.strategies import DDPStrategy
else:  # Each package refuses the other's classes. So objects get their base class when they are created
    LightningEnvironment = DDPStrategy = object

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
RUN = "dpsgd_run"  # the key of the run's name in a checkpoint, which may have no optimizer's state


def _package() -> ModuleType:
    """Return the package that the script has imported; of two, the one whose LightningModule it has subclassed."""

    def is_used(package: ModuleType) -> bool:
        return any(not cls.__module__.startswith(PACKAGES) for cls in package.LightningModule.__subclasses__())

    imported = [sys.modules[name] for name in PACKAGES if name in sys.modules]
    return max(imported, key=is_used) if imported else import_module(PACKAGES[0])


@functools.cache
def _with_base(cls: type, base: type) -> type:
    return cls if base in cls.__mro__ else type(cls.__name__, (cls, base), {"__module__": cls.__module__})


class Environment(LightningEnvironment):
    """The learners, however they were started. Lightning starts no processes of its own."""

    @property
    def creates_processes_externally(self) -> bool:
        return True

    def world_size(self) -> int:
        return dpsgd.size()

    def global_rank(self) -> int:
        return dpsgd.rank()

    def local_rank(self) -> int:
        return dpsgd.local_rank()

    def node_rank(self) -> int:
        learners = dpsgd.init()
        return learners.node_of[learners.rank]

    def teardown(self) -> None:
        """Keep the launcher's variables, which LightningEnvironment removes: the script may continue training."""


class DecentralizedStrategy(DDPStrategy):
    """Lightning's DDPStrategy without DistributedDataParallel: each learner trains its own model.

    Every process that the launcher starts is one rank of the job. The Trainer's `devices` and `num_nodes` do not change
    that.

    Args:
        timeout: That of PyTorch's process group, as in `DDPStrategy`.
        **options: The arguments of `DecentralizedOptimizer`, except `optimizer` and `model`.

    Raises:
        MachineError: If the job is elastic.
    """

    def __new__(cls, *_args: Any, **options: Any) -> DecentralizedStrategy:
        return object.__new__(_with_base(cls, _package().strategies.DDPStrategy))

    def __init__(self, *, timeout: timedelta | None = None, **options: Any) -> None:
        if processes.is_elastic():
            refuse("Lightning", "use Trainer, accelerate or a loop of your own (docs/frameworks.md)")
        if options.get("local_checkpoints"):
            raise ValueError("local_checkpoints does not work with Lightning, whose checkpoints hold the mean")
        warn_if_older(_package(), "2.5")
        process_group.imitate_torchrun(timeout)
        environments = import_module(".plugins.environments", _package().__name__)
        super().__init__(cluster_environment=_with_base(Environment, environments.LightningEnvironment)())
        self.options = options
        self.mean = Mean()
        self._resumed_from: str | Path | None = None
        self._is_resuming = False  # whether all ranks are about to load a checkpoint
        self.is_keeper_of: dict[str, bool] = {}  # by folder: whether this rank is the first of its disk
        self._just_saved: tuple[dict[str, Any], str | Path, Any] | None = None  # until the next barrier

    # Ranks and devices

    @property
    def root_device(self) -> torch.device:
        devices = self.parallel_devices
        assert devices  # set by the Trainer
        return devices[self.local_rank % len(devices)]

    @property
    def num_processes(self) -> int:
        return dpsgd.local_size()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    # Training

    def configure_ddp(self) -> None:
        """Do not wrap the model in DistributedDataParallel."""

    def block_backward_sync(self) -> Any:
        """The ranks of a learner do not average gradients that are only accumulated."""
        return self.mean.no_sync()

    def setup_optimizers(self, trainer: Trainer) -> None:
        super().setup_optimizers(trainer)
        self._begin()

    def _begin(self) -> None:
        """Begin DPSGD, unless it is running: a Tuner trains several times with the same optimizers. Collective."""
        if self.mean.optimizers:
            return
        assert self.lightning_module is not None  # it has created its optimizers
        choice.of_frameworks.add(self.lightning_module)
        for optimizer in self.optimizers:
            plain = optimizer.optimizer if isinstance(optimizer, DecentralizedOptimizer) else optimizer
            wrapped = DecentralizedOptimizer(plain, self.lightning_module, **self.options)
            if getattr(self.precision_plugin, "scaler", None) is None:
                scaler.ask_for_every_step(wrapped, False)  # or Lightning refuses to clip, even without scaling
            wrapped.participant.state_sync.name_run()
            wrapped.participant.usage.averaged_by = "trainer.strategy"
            if not self.mean.optimizers:
                wrapped.participant.usage.share_buffers(self.lightning_module)
            self.mean.optimizers.append(wrapped)
        self.optimizers = list(self.mean.optimizers)

    def on_train_start(self) -> None:
        self._begin()
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer  # its class does not declare `callbacks`
        vars(trainer.fit_loop)["on_run_end"] = functools.partial(self._end_with_mean, trainer.fit_loop)
        # Where WeightAveraging and StochasticWeightAveraging keep the weights that they copy into the module
        self.mean.followers = [m for each in trainer.callbacks if (m := vars(each).get("_average_model")) is not None]

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Under DDP this is the forward pass, whether or not it calls the module."""
        for optimizer in self.mean.optimizers:
            for buffers in optimizer.participant.usage.buffer_broadcasts:
                buffers.before_forward()
        return super().training_step(*args, **kwargs)

    def _end_with_mean(self, loop: Any) -> None:
        """Callbacks and the module may export the model in `on_train_end`. No hook of a strategy comes before that."""
        self.mean.turn_on(keep_changes=True)
        type(loop).on_run_end(loop)

    def on_train_end(self) -> None:
        """End DPSGD: the module holds the mean of the learners."""
        self.mean.keep()

    def on_exception(self, exception: BaseException) -> None:
        """Forget the optimizers: the other learners may not take part in closing them."""
        super().on_exception(exception)
        self.mean.turn_off()
        self.mean.optimizers.clear()

    def teardown(self) -> None:
        self.mean.keep()  # where no training came after `setup_optimizers`, or after a Tuner
        super().teardown()

    # Evaluation. Callbacks save checkpoints at its end, before `on_validation_end`

    def averaged(self, *others: Weights) -> AbstractContextManager[None]:
        """Inside the block the module, and `others`, hold the mean of all learners. Collective.

        Args:
            *others: Additional weights to average, as for `DecentralizedOptimizer.averaged`.
        """
        return self.mean.on(*others)

    def on_validation_start(self) -> None:
        self.mean.turn_on(keep_changes=True)

    def on_validation_end(self) -> None:
        self.mean.turn_off()

    # The first rank of each disk writes the checkpoint, with the mean. The ranks' own states are in folders next to it

    def lightning_module_state_dict(self) -> dict[str, Any]:
        with self.mean.on():
            return copy_state(super().lightning_module_state_dict())

    def optimizer_state(self, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        with self.mean.off():
            return super().optimizer_state(optimizer)

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        wrapped = [each for each in self.optimizers if isinstance(each, DecentralizedOptimizer)]
        checkpoint = checkpoint | {RUN: own_run(wrapped)}
        super().save_checkpoint(checkpoint, filepath, storage_options)
        self._just_saved = (checkpoint, filepath, storage_options)
        if not self.is_global_zero and "optimizer_states" in checkpoint:
            state = {"optimizer_states": checkpoint["optimizer_states"]}
            self.checkpoint_io.save_checkpoint(state, self._own_file(filepath), storage_options)

    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        """The other disks get a checkpoint only here, since rank 0 may call the strategy's `save_checkpoint` alone."""
        saved = self._just_saved
        self._just_saved = None
        super().barrier(name, *args, **kwargs)
        # After destroy_process_group() Lightning's barrier waits for nobody, so rank 0 may be here alone
        if name == "Trainer.save_checkpoint" and torch.distributed.is_initialized():
            # A subclass may skip `save_checkpoint` on some ranks. All have arrived, so the stall timeout can apply
            have_saved = dpsgd.init().gather(saved is not None, "trainer.save_checkpoint()")
            if saved and all(have_saved):
                self._save_on_other_disks(*saved)
                super().barrier(name, *args, **kwargs)

    def _save_on_other_disks(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any) -> None:
        if self._is_keeper(os.path.dirname(filepath)) and not self.is_global_zero:
            self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options)

    def _is_keeper(self, folder: str) -> bool:
        """Return whether this rank is the first of those that see the same folder. Collective."""
        ranks = dpsgd.init().without_timeout()
        if not all(ranks.gather(folder in self.is_keeper_of, "saving a checkpoint")):  # a name may hold the time
            self.is_keeper_of[folder] = self.is_global_zero
            try:
                if self.world_size > 1 and "://" not in folder:  # all hosts see the same remote storage
                    path = Path(os.path.expanduser(folder))  # as Lightning does
                    self.is_keeper_of[folder] = Disks.find(path, ranks).is_keeper
                    warn_if_lost_at_requeue(path, ranks)
            except RecipeError as error:
                if self.is_global_zero:
                    log.warning("%s. Only the disk of rank 0 gets the model", error)
        return self.is_keeper_of[folder]

    def remove_checkpoint(self, filepath: str | Path) -> None:
        super().remove_checkpoint(filepath)
        if not self.is_global_zero:
            self.checkpoint_io.remove_checkpoint(self._own_file(filepath))
            if self.is_keeper_of.get(os.path.dirname(filepath)):
                self.checkpoint_io.remove_checkpoint(filepath)

    def setup_environment(self) -> None:
        super().setup_environment()
        assert self.lightning_module is not None
        trainer = self.lightning_module.trainer
        if self.world_size > 1:
            lightning_names.choose_versions(trainer.loggers, dpsgd.init().without_timeout())
            for callback in trainer.checkpoint_callbacks:
                if hasattr(callback, "_monitor_candidates"):  # a ModelCheckpoint
                    lightning_names.adapt(callback)
        connector = trainer._checkpoint_connector
        vars(connector)["resume_start"] = functools.partial(self._resume_together, connector)

    def _resume_together(self, connector: Any, path: str | Path | None = None, *args: Any, **kwargs: Any) -> None:
        """Each rank looks for `ckpt_path="last"` on its own disk. One that finds none would call no hook."""
        paths = dpsgd.init().without_timeout().gather(path, disks.WHAT)
        self._is_resuming = True
        try:
            type(connector).resume_start(connector, path or next(filter(None, paths), None), *args, **kwargs)
        finally:
            self._is_resuming = False

    def load_checkpoint(self, checkpoint_path: str | Path, weights_only: bool | None = None) -> dict[str, Any]:
        self._resumed_from = checkpoint_path
        options = {} if weights_only is None else {"weights_only": weights_only}  # Lightning 2.5 does not know it
        load_from: Callable[..., dict[str, Any]] = super().load_checkpoint
        load = functools.partial(load_from, **options)
        return self._load_from_any_disk(checkpoint_path, load) if self._is_resuming else load(checkpoint_path)

    def _load_from_any_disk(self, path: str | Path, load: Callable[[str | Path], dict[str, Any]]) -> dict[str, Any]:
        """Return the newest checkpoint of this name to train on, and the first rank's to evaluate. Collective."""
        assert self.lightning_module is not None
        ranks = dpsgd.init().without_timeout()
        try:
            checkpoint = load(path)
            own = [Held(0, Path(path).expanduser(), checkpoint.get("global_step", 0), checkpoint.get(RUN, ""))]
        except FileNotFoundError:  # another disk may have it
            own = []
        chosen = disks.newest(own, ranks, is_evaluated=self.lightning_module.trainer.state.fn != "fit")
        if chosen is None:
            return load(path)  # which raises Lightning's own error
        has_it = any(each.step == chosen.step for each in own)
        # This rank's own file is named after the target of the link last.ckpt, which this disk may lack
        is_link = ranks.rank == chosen.disk and chosen.path.is_symlink()
        name = ranks.broadcast(os.readlink(chosen.path) if is_link else chosen.path.name, chosen.disk)
        if not has_it:
            self._resumed_from = os.path.join(os.path.dirname(path), name)
        with disks.copied(chosen.path, chosen.disk, has_it, ranks) as copy:
            return load(copy) if copy else checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        self._begin()
        super().load_optimizer_state_dict(checkpoint)
        states = None
        if not self.is_global_zero and self._resumed_from is not None:
            path = self._resumed_from
            if os.path.islink(path):  # last.ckpt may be a link
                path = os.path.realpath(path)
            with suppress(FileNotFoundError):  # saved by fewer learners, or on another disk
                states = self.checkpoint_io.load_checkpoint(self._own_file(path))["optimizer_states"]
        load_own(self.mean.optimizers, states, dpsgd.init().without_timeout())

    def _own_file(self, path: str | Path) -> str:
        return os.path.join(os.path.dirname(path), f"learner_{self.global_rank}", os.path.basename(path))


for name in sys.modules.keys() & PACKAGES:  # LightningCLI checks the class that a configuration names
    sys.modules[name].strategies.Strategy.register(DecentralizedStrategy)
