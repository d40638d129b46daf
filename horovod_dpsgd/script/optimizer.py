"""Wrap an optimizer so that a script trains by DPSGD, as `hvd.DistributedOptimizer` does for SSGD."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.adaptable import Adaptable, is_of_pytorch
from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import connecting, subgroups
from horovod_dpsgd.job.learners import STALL_TIMEOUT, Learners
from horovod_dpsgd.job.signals import Minutes
from horovod_dpsgd.mixing import Compression, Mixing, refusal
from horovod_dpsgd.pytorch import devices, never_compiled, process_groups, scaler
from horovod_dpsgd.pytorch.combined import CombinedOptimizer, members_of
from horovod_dpsgd.pytorch.state import is_called_by_dcp
from horovod_dpsgd.script import choice, horovod_compat, lifetime, mean
from horovod_dpsgd.script.checkpoints.best_model import BestModel
from horovod_dpsgd.script.checkpoints.checkpoint import Checkpoint
from horovod_dpsgd.script.checks.validation import LocalUpdates, check_arguments, warn_if_merged
from horovod_dpsgd.script.elastic import run as elastic_run
from horovod_dpsgd.script.elastic.asynchronous_run import AsynchronousRun
from horovod_dpsgd.script.elastic.script_check import ElasticScriptCheck
from horovod_dpsgd.script.epochs import Epochs, Intervals
from horovod_dpsgd.script.run import TrainingRun
from horovod_dpsgd.script.state import state_sync
from horovod_dpsgd.script.step.participant import Participant, answer_peers, of_model
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.script.wrapper import Wrapper, unless_wrapped_has_it
from horovod_dpsgd.system import processes
from horovod_dpsgd.topology import AUTO, Topology

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


class DecentralizedOptimizer(Wrapper):
    """Wrap an optimizer so that `step()` averages the weights with a partner, and then applies the local update.

    It needs no further arguments. Those that default to `None` are chosen for the job (see docs/hosts.md), or are taken
    from a loaded state, and rank 0 prints them. For plain eq. 2 of the paper, pass `topology="matching",
    rescale_updates=False, scale_clipping=False`.

    All learners start from the weights, buffers and optimizer state that rank 0 has at the first step. From then on
    their weights differ, so evaluate and save inside `averaged()`. Attributes that this class does not define are
    forwarded to the wrapped optimizer. With `DPSGD_ALGO=ssgd` in rank 0's environment, gradients are averaged instead
    of weights, as under DDP.

    The constructor and `step()` are collective: every rank must call them, in the same order.

    The arguments from `named_parameters` on are those of `hvd.DistributedOptimizer`, so that a Horovod script can keep
    them. Other scripts need none of them.

    Args:
        optimizer: The optimizer to wrap, or a list of optimizers with different parameters, such as `[muon, adamw]`,
            which `step()` then steps in turn. Only their parameters are exchanged.
        model: The model, with or without `DistributedDataParallel`, and already on its device.
        topology: Who averages with whom: `"matching"` (one random partner per step), `"ring"`, `"random-ring"`,
            `"exponential"`, `"doubling"`, `"complete"`, `"hierarchical"`, or a `Topology`. If you name one, neither
            `compression` nor `ranks_per_learner` is chosen for you. `"auto"` is the same as `None`.
        seed: The seed of a random topology. It must be the same on all learners.
        stall_timeout: Abort the job if a learner waits this many seconds for another (default: 300). 0 waits forever.
        compression: A number N, such as 64, makes each exchange send at most 1/N of the weights' float32 size. With
            `"bfloat16"`, all weights are sent, rounded, and with `"none"` exactly. `"auto"` measures the link, and
            sends what it carries in about a step. With the topology `"hierarchical"`, the learners of a host average
            all weights, and hosts exchange 1/N of them. `hvd.Compression.fp16` stands for `"bfloat16"`, and
            `hvd.Compression.none` for `None`.
        local_steps: The number of steps per exchange. Nothing is sent in between.
        mixing_strength: The fraction of the way that the weights move to the average, or a function of the step.
        mix_after_update: Update first and average afterwards. The exchange then does not overlap with the computation.
        outer_lr: The learning rate of an outer optimizer that runs after each exchange, as in DiLoCo. `None` disables
            it. It implies `mix_after_update`.
        outer_momentum: The Nesterov momentum of the outer optimizer.
        asynchronous: Train with AD-PSGD, in which no learner waits for a straggler. It needs MPI or an elastic job. Of
            the arguments that change the averaging, it supports only `topology`, `compression` and `local_steps`.
        mesh: For a model that is sharded with `fully_shard`, the mesh across its replicas, such as `mesh["replicate"]`.
            An elastic job needs none, because each learner holds one replica.
        mixing_delay: Send the weights this many steps before they are averaged. It must be less than `local_steps`.
        rescale_updates: Give Adam and similar optimizers the step size that they have under DDP, and estimate Adam's
            second moment from as many samples as under DDP. It has no effect on SGD. Start from your betas, and see
            docs/choosing.md for the learning rate. By default it is on, if it supports the optimizer.
        ranks_per_learner: The number of ranks that form one learner, or `"host"` for all ranks of a host. They average
            their gradients as under DDP, and together send one copy of the weights per exchange. In an elastic job
            the command's `--ranks-per-learner` decides.
        local_checkpoints: Let each learner save its own state in the periodic checkpoints of `checkpointing`, Trainer
            and accelerate. No weights are sent, so nobody waits for a slow link. The final model is still the mean.
        slow_momentum: Spread most of each update over many steps, so that learners drift apart less. It helps runs of
            a thousand steps or more, and harms short ones. It needs `rescale_updates`, PyTorch's Adam or AdamW,
            and two more bytes of memory for each weight.
        damp_gradients: With `rescale_updates`, let `step()` first damp each matrix's `grad` along the directions in
            which a learner's noise harms most. Pass `False` if the optimizer must get the gradients untouched, as for
            a matrix that has to stay symmetric, or whose weights share a codebook.
        scale_clipping: Multiply the `max_norm` of `torch.nn.utils.clip_grad_norm_` by the square root of the number of
            learners, whose own gradients are that much noisier than DDP's. By default it is on.
        strict: Raise an error if the learners' learning rates come apart, or if the loss compares features that were
            gathered from other learners. With `False` these only get a warning.
        own_parameters: The model's parameters that each rank trains for itself, such as `model.users.parameters()`.
            They are never broadcast or averaged, and all others are shared. With `None`, a script for Horovod or DDP
            keeps those that only a plain optimizer holds.
        named_parameters: Ignored. The names come from `model`.
        backward_passes_per_step: With several `ranks_per_learner`, their gradients are averaged after this many
            backward passes, or else in `synchronize()` or `step()`. Any number of passes can precede a step.
        op: `hvd.Average` or `None`. Other reductions have no meaning for weights.
        gradient_predivide_factor: Ignored. It only changes how Horovod's average of the gradients is rounded.
        num_groups: Ignored, like `groups`.
        groups: Ignored. There is no all-reduce whose gradients could be grouped.
        sparse_as_dense: Ignored. Sparse gradients work without it.
        process_set: `hvd.global_process_set` or `None`. All ranks of the job train one model.

    Raises:
        ValueError: If an argument is invalid, the learners' models or topologies differ, the model or optimizer
            communicates between ranks itself, or `rescale_updates` or `slow_momentum` does not support the optimizer.
        MachineError: If the learners cannot connect, or `asynchronous` lacks MPI or shared memory.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        model: nn.Module,
        topology: str | Topology | None = None,
        seed: int = 0,
        stall_timeout: float = STALL_TIMEOUT,
        compression: Compression | type | None = None,
        local_steps: int = 1,
        mixing_strength: float | Callable[[int], float] = 1.0,
        mix_after_update: bool = False,
        outer_lr: float | None = None,
        outer_momentum: float = 0.9,
        asynchronous: bool = False,
        mesh: DeviceMesh | None = None,
        mixing_delay: int = 0,
        rescale_updates: bool | None = None,
        ranks_per_learner: subgroups.RanksPerLearner = None,
        local_checkpoints: bool = False,
        slow_momentum: bool = False,
        *,
        damp_gradients: bool = True,
        scale_clipping: bool | None = None,
        strict: bool = True,
        own_parameters: Iterable[torch.Tensor] | None = None,
        named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
        backward_passes_per_step: int = 1,
        op: int | None = None,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: int | Sequence[Sequence[torch.Tensor]] | None = None,
        sparse_as_dense: bool = False,
        process_set: Any = None,
    ) -> None:
        # Check the options before connecting, which waits for all other ranks.
        horovod_compat.check_reduction(op, process_set)
        horovod_compat.check_size(processes.environment_size())  # ranks outside Horovod's group may never connect
        own_compression = horovod_compat.translate_compression(compression)
        mixing = Mixing(
            "none" if own_compression is None else own_compression,
            local_steps,
            mixing_strength,
            mixing_delay,
            mix_after_update,
            outer_lr,
            outer_momentum,
        )
        is_elastic = processes.is_elastic()
        if is_elastic:  # its launcher decides which ranks form a learner
            elastic_run.check_ranks(ranks_per_learner)
            ranks_per_learner = None
            mesh = None
        topology_name = str(getattr(topology, "name", topology or AUTO))
        has_mesh = mesh is not None
        why_refused = partial(
            refusal, mixing, topology_name, asynchronous, mesh=has_mesh, ranks_per_learner=ranks_per_learner
        )
        switches = {"slow_momentum": slow_momentum, "damp_gradients": damp_gradients}
        open_switches = {"rescale_updates": rescale_updates, "scale_clipping": scale_clipping}
        _check_options(why_refused, switches | open_switches | {"strict": strict})
        named = open_switches | ({"rescale_updates": True} if slow_momentum else {})
        named = _given(named, topology=None if topology_name == AUTO else topology_name, compression=own_compression)

        job = connecting.connect_any().with_timeout(stall_timeout)
        horovod_compat.check_job(job)
        job.whereabouts.stall_hint = horovod_compat.stall_hint
        if is_elastic:
            _check_elastic_options(why_refused)
        optimizer, is_sharded = _combine(optimizer, model, may_be_sharded=has_mesh or is_elastic)
        if own_parameters is not None:
            rank_local.name_own(model, own_parameters)
        super().__init__(optimizer)
        scaler.ask_for_every_step(self)

        # Agree with the other ranks on the algorithm, on who forms a learner, and on the weights to start from.
        with job.inside("DecentralizedOptimizer()"):
            kind = _choose_algorithm(job, asynchronous)
            members = choice.choose_members(job, ranks_per_learner)
            named = _given(named, ranks_per_learner=ranks_per_learner and len(members[0]))
            own_topology = topology if isinstance(topology, Topology) else None
            chosen = choice.Choice(job, kind, named, mixing, own_topology, seed, switches)
            passes = backward_passes_per_step or 1
            if horovod_compat.is_in_use() or passes > 1:
                chosen.passes_per_step = passes
            replica = _make_replica(optimizer, model, chosen, is_sharded, mesh)
            if not (is_elastic or is_sharded):
                rank_local.register(optimizer, replica.model, _left_alone(model), job)
            lifetime.before_new_optimizer(job, replica.model)
            self.algorithm = _join_exchange(replica, chosen)
            if not is_elastic:
                choice.advise_on_network(self.algorithm)
            # It comes last, because it takes every later collective call for one of the script's.
            self.participant = Participant(self.algorithm, model, chosen, strict)

        self._run = _make_run(self.participant, job, asynchronous)
        self._run.local_checkpoints = local_checkpoints and kind != "ssgd"
        self._best_models: dict[Path, BestModel] = {}
        self._script_check: ElasticScriptCheck | None = None
        if is_elastic and replica.counterparts.size > 1:
            self._script_check = ElasticScriptCheck(self.participant, self._run.registered)
        processes.at_orderly_exit(partial(lifetime.close_at_exit, job.group))
        process_groups.forget_addresses()  # of groups that the script has made since the learners were connected
        # In an elastic job the process group is the learner, and each of its ranks keeps its own optimizer state.
        may_communicate = is_elastic or replica.is_sharded or job.size == 1 or kind == "ssgd"
        self._updates = LocalUpdates(optimizer, is_trusted=may_communicate or is_of_pytorch(optimizer))
        self.has_overflowed = False  # in the last step, under GradScaler

    @never_compiled
    def step(self, closure: Callable[[], Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        """Average the weights, then apply the wrapped optimizer's update. Return the result of `closure`. Collective.

        `*args` and `**kwargs` are passed to the wrapped optimizer. Raises `RuntimeError` after `close()`.
        """
        if callable(closure):
            return self._step_with_closure(closure, *args, **kwargs)
        if closure is not None or args:  # the wrapped optimizer's first argument may be something else
            args = (closure, *args)
        if not getattr(self, "state", None) and is_called_by_dcp():
            # torch.distributed.checkpoint steps a new optimizer only to make it create its state.
            return self.optimizer.step()
        with self._inside("step()"), self.participant.report.timing():
            if devices.is_capturing():
                raise RuntimeError("step() cannot be captured in a CUDA graph: capture only forward and backward")
            self._step(partial(self.optimizer.step, *args, **kwargs))
        return None

    def _step(self, update: Callable[[], object]) -> None:
        """Take one step of eq. 2: w_j(t+1) = sum_k T_t[j,k] w_k(t) - alpha grad L_j(w_j(t)).

        Args:
            update: Steps the wrapped optimizer.
        """
        participant = self.participant
        scaler_saw_one_rank = False
        if scaler.is_stepping(self):
            scaler_saw_one_rank = participant.replica.note_gradients_read()
        participant.make_up_for_skips(is_in_step=True)
        scaler.check_not_unscaled(self, [self.optimizer, *members_of(self.optimizer)])
        scaler.prefetch(self)
        needs_average = participant.skips.begin_step()
        if needs_average:
            keeps_weights = participant.sync_with_script()
            is_finite = self._unscale()
            has_gradients = keeps_weights and is_finite  # whether p.grad holds grad L_j(w_j(t))
            participant.begin_step()  # send w_j(t), unless the forward pass has done it
            with self._updates.checked():
                is_updated = participant.average_and_update(update, has_gradients)
            if has_gradients and not is_updated:
                self.has_overflowed = True  # on another rank of this learner
            if scaler_saw_one_rank and not is_updated:  # ranks with unequal scales would drift apart
                scaler.report_overflow()
            participant.end_step(is_updated)
        else:  # this step was wrongly presumed to be skipped, so it has averaged already
            is_finite = self._unscale()
            if is_finite:
                with self.algorithm.rescaled():
                    update()
        participant.note_gradients_used()

    def _step_with_closure(self, closure: Callable[[], Any], *args: Any, **kwargs: Any) -> Any:
        """Take a step whose gradients a closure computes, and return its loss."""
        participant = self.participant
        calls_closure_once = is_of_pytorch(self.optimizer) and type(self.optimizer) is not torch.optim.LBFGS
        if calls_closure_once:  # so it can be called here, before an ordinary step
            with self._inside("step()"):
                participant.replica.refresh()
                participant.sync_parameters()
            with torch.enable_grad():
                loss = closure()
            DecentralizedOptimizer.step(self, None, *args, **kwargs)  # a scheduler or subclass has seen this step
            return loss

        # The optimizer may call the closure several times, at different weights. So it updates first, and its change
        # to the weights is then added to the average.
        with self._inside("step()"):
            participant.skips.begin_step(has_closure=True)
            participant.sync_with_script()
            participant.begin_step()
        closure = self.algorithm.closure(partial(self._updates.unchecked, closure))
        with (
            self._updates.checked(),
            participant.updating(average_follows=True),
            self.algorithm.rescaled(closure) as closure,
        ):
            loss = self.optimizer.step(closure, *args, **kwargs)
        with self._inside("step()"):
            self.algorithm.end_step(update=False)
            participant.end_step(is_updated=False)
        participant.note_gradients_used()
        return loss

    def _broadcast_for_horovod(self, root: int) -> dict[str, Any]:
        """Do the work of `hvd.broadcast_optimizer_state`, and return a state that leaves it nothing to do. Collective.

        That function calls `step()` on the ranks whose state is empty, which after a resume are all but rank 0. It also
        knows nothing of the step count and the rest of our state.
        """
        with self._inside("hvd.broadcast_optimizer_state()"), horovod_compat.keeping_groups(self.optimizer):
            self.participant.broadcast_optimizer_state(root)
        return {"state": {0: {}}, "param_groups": []}

    @never_compiled
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, with `set_to_none` as in PyTorch."""
        self.participant.discard_gradients()
        for member in members_of(self.optimizer):
            if _takes_set_to_none(member.zero_grad):
                member.zero_grad(set_to_none)
            else:
                member.zero_grad()

    def _unscale(self) -> bool:
        """Unscale GradScaler's gradients, and return whether they are finite.

        A learner whose gradients have overflowed still averages, but leaves its update out.
        """
        self.has_overflowed = not scaler.unscale(self, self.algorithm.held_parameters())
        return not self.has_overflowed

    def publish(self) -> None:
        """Start sending this step's weights to the partners, unless that has already happened.

        If your script changes the weights in every forward pass, call it after the change, so that the transfer
        overlaps with the backward pass. If weights change after they were published, this method is ignored for the
        next 20 exchanges.
        """
        self.participant.publish_if_safe()

    def no_sync(self) -> AbstractContextManager[None]:
        """Inside the block the ranks of a learner accumulate gradients without averaging them, as in DDP's `no_sync()`.

        Use it with `ranks_per_learner` if the model is not wrapped in DDP. The next backward pass outside the block
        averages the gradients.
        """
        return self.participant.replica.no_sync()

    @unless_wrapped_has_it
    def synchronize(self, *args: Any, **kwargs: Any) -> Any:
        """Finish averaging the gradients among the ranks of this learner, for Horovod scripts.

        If the wrapped optimizer has a method of this name, it is called with `*args` and `**kwargs`.
        """
        if not self.participant.is_closed:
            self.participant.replica.synchronize()

    @unless_wrapped_has_it
    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Return a context manager that does nothing, for Horovod scripts. Inside it `step()` averages as usual."""
        return nullcontext()

    @unless_wrapped_has_it
    def set_backward_passes_per_step(self, passes: int) -> None:
        """Change `backward_passes_per_step` to `passes`, for Horovod scripts."""
        self.participant.replica.set_passes_per_step(passes)

    def join(self) -> None:
        """Keep averaging with the learners that still have batches, and return when all are done. Collective.

        With uneven inputs, call it after the last batch of each epoch. One call covers all optimizers of the model.
        """
        self._run.require_fixed_group("join()", "count the job's steps, by optimizer.steps_taken or optimizer.epochs()")
        with self._inside("join()"):
            self.participant.join()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters, which are exchanged from the next step on. All learners must call it.

        Args:
            param_group: As for `torch.optim.Optimizer.add_param_group`.
        """
        self._run.require_fixed_group("add_param_group()", "give the optimizer all parameters before it is wrapped")
        self.optimizer.add_param_group(param_group)

    @property
    def steps_taken(self) -> int:
        """The number of steps that the job has taken, including those before a loaded checkpoint."""
        if self._script_check:
            self._script_check.note_step_read()
        uncounted = self.participant.uncounted_steps()  # first, because it may make up for a skipped step
        return self._run.step - uncounted

    def epochs(self, count: int, loader: Any, steps: int | None = None) -> Iterator[tuple[int, Iterator[Any]]]:
        """Yield `(epoch, batches)` for the epochs that are left, also after a change in the number of learners.

        A learner that resumes or joins inside an epoch skips the batches before that point.

        Args:
            count: The number of epochs of the whole run.
            loader: This learner's batches: a `DataLoader` or any other iterable.
            steps: The number of steps per epoch, which must be the same on all learners (default: `len(loader)`). If an
                epoch is shorter than a pass over the loader, or the loader has no length, each epoch continues where
                the previous one stopped.
        """
        run = self._run
        epochs = Epochs(loader, steps, run.progress, lambda: self.steps_taken, run.reader)
        return epochs.until(count, run.stop_at, run.note_ends)

    def intervals(
        self, steps: int, loader: Any, every: int, accumulate: int | None = None, batch_size: int | None = None
    ) -> Iterator[Iterator[tuple[int, Any]]]:
        """Yield the remaining intervals of a step-based run. Each yields `(step, batch)`, with the job's step.

        An interval ends at the same step on all learners, so evaluate after it. The loader keeps its position across
        intervals, resumes and replacements, and is restarted only when it is exhausted. Do not also read from it
        yourself.

        Args:
            steps: The number of optimizer steps of the whole run.
            loader: This rank's batches: any iterable, or a function that takes the number of batches to skip and
                returns an iterable. If its sampler or dataset has `set_epoch`, that is called for each new pass.
            every: The number of steps in an interval. The last one may be shorter.
            accumulate: The number of micro-batches in a step. If it is given, an interval yields `(step, batches)`,
                where `batches` is an iterator over them. Call `step()` once after it.
            batch_size: The number of samples in one of the loader's batches (default: that of the loader or its
                sampler). It is needed to resume at the same sample with another batch size or number of ranks.
        """
        for name, value in {"accumulate": accumulate, "batch_size": batch_size}.items():
            if value is not None and not (isinstance(value, int) and value > 0):
                raise ValueError(f"{name} must be a positive integer, not {value!r}")
        run = self._run
        reader = partial(run.reader, batch_size=batch_size)
        intervals = Intervals(loader, every, run.progress, lambda: self.steps_taken, reader)
        return intervals.until_step(steps, run.stop_at, run.note_ends, accumulate, run.everyone.stall_timeout)

    @property
    def is_first(self) -> bool:
        """Whether this learner should log and save: rank 0, or in an elastic job the one that has trained longest.

        In an elastic job another learner takes the role when this one dies, so read it each time that you need it.
        """
        return self._run.is_first

    def latest_mean(self, name: str, value: float | torch.Tensor) -> float:
        """Return the mean of `value` and the latest values that other learners reported as `name`, without blocking.

        Use it for logging, and call it on all learners. The others' values may be up to half a second plus one step
        old, so the result differs between learners. If learners have several ranks, values are not averaged within a
        learner: the rank with `is_first` gets the mean over the first rank of each learner.

        Args:
            name: What the value is, such as `"loss"`.
            value: A number, or a tensor with one element.
        """
        with self._inside("latest_mean()"):
            number = value.item() if isinstance(value, torch.Tensor) else float(value)
            return self._run.latest_means.mean(name, number)

    def register_state(self, *things: Any) -> None:
        """Register objects whose state is saved by `checkpointing`, and sent to new learners of an elastic job.

        Args:
            *things: Objects with `state_dict` and `load_state_dict`: a scheduler, a `GradScaler`, a moving average.
        """
        for thing in things:
            self._run.register(thing)

    def checkpointing(
        self,
        folder: str | os.PathLike[str],
        every: int,
        omit_frozen: bool = False,
        keep: int = 2,
        minutes: Minutes = 0,
        resume_step: int | None = None,
    ) -> AbstractContextManager[None]:
        """Resume from the checkpoint in `folder`, and keep it up to date while the `with` block trains. Collective.

        The checkpoint holds the mean of the learners' weights, the optimizer's state and all registered objects. It is
        also saved at the end of the block, and on SIGTERM, SIGINT, SIGUSR1 and SIGUSR2, which then have their usual
        effect, except that training continues after SIGUSR1. A damaged checkpoint is skipped. For slow links see
        `local_checkpoints`.

        Args:
            folder: A folder for this run alone. It is created if needed.
            every: The number of steps between two checkpoints.
            omit_frozen: Leave a large frozen base model, as with LoRA, out of the checkpoints of an elastic job. A
                fixed group always does.
            keep: The number of most recent checkpoints to keep, or 0 for all. That of an early stop always stays.
            minutes: Also save when the last checkpoint is this old. `"auto"` is five minutes, or longer if saving would
                take more than 2 % of the time. 0 disables it.
            resume_step: Go back to the checkpoint of this step, and move the later ones to a subfolder. A run does so
                only once, so a restart with the same value resumes from the newest checkpoint.
        """
        self._run.note_folder(Path(folder))
        self._run.omits_frozen = omit_frozen
        return Checkpoint(self._run, Path(folder), every, keep, minutes, resume_step).kept()

    def keep_best(self, path: str | os.PathLike[str], loss: float) -> bool:
        """Keep the model with the run's lowest `loss` in a file, on every host's disk. Collective.

        Call it inside `averaged()`. The file holds a dictionary with `"model"`, `"loss"` and `"step"`. A disk that has
        missed the best model receives a copy. A file of another run is renamed.

        Args:
            path: The file. Its folder is created if needed.
            loss: The figure of the present model, which is averaged over the ranks. Negate one such as an accuracy.

        Returns:
            Whether this model is the best so far.
        """
        if not self.participant.skips.passes.is_paused:
            raise RuntimeError("keep_best() saves the mean: call it inside `with optimizer.averaged():`")
        path = Path(path).expanduser().absolute()
        if path not in self._best_models:
            self._best_models[path] = BestModel(self._run, path)
        with self._run.everyone.inside("keep_best()"):
            return self._best_models[path].update(float(loss))

    def averaged(self, *others: mean.Weights) -> AbstractContextManager[None]:
        """Inside the block the model holds the mean of all learners' weights and BatchNorm statistics. Collective.

        Changes to weights and buffers are undone when the block ends. The exception is a frozen base model of more than
        16 MiB: if the block changes it, for example by merging an adapter, the next `step()` raises `RuntimeError`. If
        the block also removes the adapter, as peft's `merge_and_unload()` does, a base of any size keeps its changes.

        The stall timeout does not apply while a learner works inside the block. If `compression` is a number or
        `"auto"`, the mean has a small rounding error, which is the same on all learners.

        Args:
            *others: Additional weights to average, such as a moving average: modules, tensors, and lists or
                dictionaries of them.
        """
        leaves = list(mean.leaves_of(others))  # a generator can be read only once
        if self._script_check:
            self._script_check.note_averaged(leaves)
        return self._run.averaged(*leaves)

    def consensus_distance(self) -> float:
        """Return the root mean square distance of the learners' weights from their mean. Collective.

        It costs an all-reduce of this optimizer's weights. With `mesh` it covers only this process's shards.
        """
        self.participant.replica.refresh()
        with self.algorithm.learners.inside("consensus_distance()"):
            return averaging.consensus_distance(self.algorithm, self.participant.replica.is_sharded)

    def close(self) -> None:
        """Stop averaging and free the buffers. The model then holds the mean of all learners. Collective."""
        if not self.participant.is_closed:
            lifetime.close(self.participant)

    def state_dict(self) -> dict[str, Any]:
        """Return the wrapped optimizer's state, plus this learner's weights and step under the key `"decentralized"`.

        To resume exactly, save it on every learner. A plain PyTorch optimizer can load it too.

        `torch.distributed.checkpoint` saves each tensor from a different rank, so it gets rank 0's state on all ranks.
        When it calls this method, the call is collective, unless only rank 0 makes it.
        """
        participant = self.participant
        participant.replica.refresh()
        root = horovod_compat.root_of_broadcast(self.algorithm.learners)
        if root is not None:
            return self._broadcast_for_horovod(root)
        if not is_called_by_dcp():
            return self._run.state_for_script()

        with self.algorithm.learners.inside("get_state_dict()"):
            if not participant.callers.are_all(self.algorithm.step):
                return copy_state(self.optimizer.state_dict())
            state = state_sync.state_of(0, self.algorithm)
        participant.job.make_default()  # or each rank would write the same files
        participant.usage.warn("saved")
        if hasattr(self.algorithm.optimizer, "as_sharded"):
            return self.algorithm.optimizer.as_sharded(state)
        return dict(state)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a `state_dict` from this class, with its weights, or from a plain optimizer.

        If every learner loads its own state, all resume exactly. If all load the same one, or only rank 0 loads one
        before the first step, all resume from rank 0's. Any other combination raises `ValueError` at the next step. A
        state from an earlier version is upgraded, and a state in a newer format raises `DataError`.
        """
        with self._inside("load_state_dict()"):
            if state_dict:
                state_dict = upgrade.optimizer_state(state_dict)
            self._run.load_from_script(state_dict)

    def _inside(self, call: str) -> AbstractContextManager[None]:
        """Name a call for stall messages. Raises RuntimeError after `close`."""
        if self.participant.is_closed:
            raise RuntimeError("the optimizer is closed")
        return self.algorithm.learners.inside(call)


def _check_options(why_refused: Callable[..., str | None], switches: Mapping[str, object]) -> None:
    """Raise ValueError unless the options work together."""
    reason = why_refused(rescale_updates=switches["rescale_updates"], slow_momentum=switches["slow_momentum"])
    if reason:
        raise ValueError(reason)
    for name, value in switches.items():
        if value not in (None, True, False):
            raise ValueError(f"{name} must be True or False, not {value!r}")


def _given(options: Mapping[str, Any], **more: Any) -> dict[str, Any]:
    """Return the options that are not None."""
    return {name: value for name, value in {**options, **more}.items() if value is not None}


def _check_elastic_options(why_refused: Callable[..., str | None]) -> None:
    """Raise MachineError unless an elastic job supports the options."""
    reason = why_refused(elastic=True)
    if reason:
        raise MachineError(reason)
    elastic_run.check_options(os.environ.get(choice.ALGO))


def _combine(
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer], model: nn.Module, may_be_sharded: bool
) -> tuple[torch.optim.Optimizer, bool]:
    """Check the script's optimizers. Return one that steps them all, and whether the model is sharded."""
    optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    if not optimizers:
        raise ValueError("DecentralizedOptimizer got an empty list of optimizers")
    for member in optimizers:
        is_sharded = check_arguments(member, model, may_be_sharded=may_be_sharded)
    if len(optimizers) == 1:
        return optimizers[0], is_sharded
    return CombinedOptimizer(optimizers), is_sharded


def _choose_algorithm(job: Learners, asynchronous: bool) -> str:
    """Return the algorithm's name. Collective, because rank 0's environment may ask for SSGD."""
    if choice.wants_ssgd(job):
        if job.rank == 0:  # the variable may be left over from another run
            log.warning("%s=ssgd is set: gradients are averaged, and no weights", choice.ALGO)
        return "ssgd"
    return "adpsgd" if asynchronous else "dpsgd"


def _make_replica(
    optimizer: torch.optim.Optimizer, model: nn.Module, chosen: choice.Choice, is_sharded: bool, mesh: DeviceMesh | None
) -> Replica:
    """Make the choice, and return this learner's ranks: with a shard each, or with equal weights. Collective."""
    module = model.module if isinstance(model, DistributedDataParallel) else model
    if is_sharded or mesh is not None:
        from horovod_dpsgd.script.state.sharded import Sharded  # loads much of PyTorch

        sharded = Sharded.of_script(optimizer, module, chosen.job, mesh)
        chosen.make(optimizer, model, sharded, ranks=1)
        return sharded

    others = [other for other in of_model(module, chosen.job.group) if other.run()]
    chosen.make(optimizer, model, None, ranks=others[0].replica.size if others else 0)
    replica = chosen.replica(optimizer, module)
    if isinstance(replica, Replicated):
        warn_if_merged(replica, model)
    return replica


def _left_alone(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that a script for Horovod or DDP does not average, unless Horovod's optimizer has them."""
    replicated = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    if not (replicated or horovod_compat.is_in_use()):
        return []
    inside = {p for module in replicated for p in module.parameters()}
    return [p for p in model.parameters() if p not in inside]


def _make_run(participant: Participant, job: Learners, asynchronous: bool) -> TrainingRun:
    if not processes.is_elastic():
        return TrainingRun(participant, job)
    run_class = AsynchronousRun if asynchronous else elastic_run.ElasticRun
    return run_class(participant, job)


def _takes_set_to_none(zero_grad: Callable[..., None]) -> bool:
    """Return whether an optimizer's `zero_grad` takes an argument. Apex's does not."""
    if getattr(zero_grad, "__func__", None) is torch.optim.Optimizer.zero_grad:
        return True  # `inspect.signature` is too slow for every step
    return bool(inspect.signature(zero_grad).parameters)


def _join_exchange(replica: Replica, chosen: choice.Choice) -> Adaptable:
    """Bring the learners to a common state, and connect them. Collective."""
    learners = replace(replica.learners, while_waiting=partial(answer_peers, chosen.job.group))
    with learners.inside("DecentralizedOptimizer()"):
        was_trained = state_sync.start_from_mean(replica.model, learners.fixed_group)
        algorithm = chosen.make_algorithm(replica, learners)
        if not was_trained:
            state_sync.broadcast_state(algorithm)
        return algorithm
