"""Average gradients among the ranks of one learner, so that they are equal when `backward()` returns, as under DDP.

Clipping and GradScaler then decide the same on all ranks. The script's DistributedDataParallel (DDP) averages them if
there is one, overlapped with the backward pass. Whatever it leaves out is averaged when that pass ends. The training
loop has no DDP, and overlaps by `last_backward`.

Ranks may be in different phases: one has run out of batches, or has skipped a step. So each of their collective
operations begins with a tiny all-reduce of their `RankStatus`. Ranks that are ahead repeat it until all catch up.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from enum import IntEnum
from functools import partial
from typing import NamedTuple, cast

import torch
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.algorithms.learner.mean_gradients import average_gradients, gradient_kinds
from horovod_dpsgd.algorithms.learner.overlap import OverlappedMean
from horovod_dpsgd.algorithms.learner.status_rounds import StatusRounds
from horovod_dpsgd.job.groups import Done, Group
from horovod_dpsgd.job.groups.nccl import duplicate_for
from horovod_dpsgd.job.learners import CallError, Learners
from horovod_dpsgd.job.process_group import connect_gpus
from horovod_dpsgd.parameters import scratch_elements
from horovod_dpsgd.pytorch import backward, ddp, hooks, timeline
from horovod_dpsgd.pytorch.modules import parameters_in
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.system import processes

log = logging.getLogger(__name__)

Optimizer = torch.optim.Optimizer

# The allocator reuses a buffer of this size, and so does MPI. A large one would be paged in again at every step
HOST_BUCKET_BYTES = 2**23
BACKWARD = "backward()"  # in stall messages
LONE_INSIDE_NO_SYNC = (
    "a rank has run a pass inside no_sync() while another went on to a further call of torch.distributed or "
    "horovod_dpsgd. Unlike under DDP, buffers are now broadcast only before passes outside no_sync()"
)
LONE_WITHOUT_OPTIMIZER = (
    "the ranks run different numbers of backward passes without an optimizer, so each now keeps its own gradients. "
    "To average them again, prepare an optimizer"
)


class Phase(IntEnum):
    """The phases of a training step, in order."""

    ATTENDANCE = -3  # of `is_pass_lone`
    # A pass inside `paused` that reaches spared parameters. Some ranks may run more of these than others
    PAUSED_FORWARD = -2
    PAUSED_BACKWARD = -1
    FORWARD = 0
    BUFFERS = 1
    BACKWARD = 2
    SYNCHRONIZE = 3  # Horovod's `synchronize()`
    STEP = 4
    UPDATE = 5
    JOIN = 6


class RankStatus(NamedTuple):
    """A rank's status, or the maximum of each field over all ranks. Negated fields give the minimum."""

    minus_phase: float
    phase: float
    optimizer: float  # the index of the optimizer that steps, or -1
    is_stepping: float
    has_joined: float
    needs_average: float
    skips_update: float
    rank_with_batch: float  # -1 if there is none
    minus_lr: float
    lr: float


class _Added(NamedTuple):
    """The arguments of `LearnerGradients.add_module`."""

    is_trained: Callable[[], bool]
    is_stepped: Callable[[], bool]
    after_pass: Callable[[], None]


class LearnerGradients:
    """Averages the gradients of all models and optimizers of a learner. Creating one is collective among its ranks.

    Args:
        ranks: The ranks of the learner.
        on_host: The same ranks, for tensors in host memory.
        device: The device of the gradients.
        process_group: The same ranks, for DDP. Without one, DDP's buckets are not used.

    Attributes:
        group: The same ranks, for the gradients.
        process_group: The argument.
        rounds: Exchanges the ranks' statuses.
        is_paused: Whether this rank is inside `paused`.
        last_pass: Identifies the last backward pass that has reached a parameter outside `paused`.
        passes_per_step: For each optimizer of a Horovod script, the backward pass from which on gradients are averaged.
            As under Horovod, a rank may have fewer passes, and then takes part when it synchronizes or steps.
    """

    def __init__(
        self, ranks: Learners, on_host: Group, device: torch.device, process_group: distributed.ProcessGroup | None
    ) -> None:
        self.ranks = ranks
        self._on_host = on_host
        self.process_group = process_group
        if ranks.group.uses_mpi:
            self.group = connect_gpus(ranks, device)
        else:
            self.group = duplicate_for(ranks.group, device, otherwise=on_host)
        self.rounds = StatusRounds(ranks, on_host, self.wait, len(RankStatus._fields), self._warn_of_lone_pass)
        self._has_joined = False
        self.is_paused = False
        self._spared: set[int] = set()  # ids of the parameters that `paused` leaves out
        self._models: dict[Optimizer, nn.Module] = {}
        self._modules: dict[nn.Module, _Added] = {}
        self._in_buckets: set[int] = set()  # of `left_to_ddp`
        self._ddp: dict[ddp.InSubgroup, set[int]] = {}  # with the ids of the parameters in its buckets
        self._left_out: set[int] = set()  # ids of the parameters that a DDP of the learner's own averages
        self._hooks: dict[Tensor, RemovableHandle] = {}
        self._fresh: set[int] = set()  # ids of the parameters that this backward pass has given gradients
        self._averaged: set[int] = set()  # of those whose gradients are averaged
        self._consumed: set[int] = set()  # and of those whose gradients a step has used
        self._overlapped: OverlappedMean | None = None
        self.passes_per_step: dict[Optimizer, int] = {}
        self._passes = Counter[Optimizer]()  # since its last step
        self._counts_passes = False  # it cannot if all gradients come from nested passes
        self._versions: dict[Optimizer, list[int]] = {}  # of its gradients, from a backward pass to `synchronize`
        self.last_pass = -1
        self._loss = 0.0
        if self.group is not self.group.on_host:  # NCCL warns of a communicator that is left open
            processes.at_orderly_exit(self.group.free)

    def add(self, optimizer: Optimizer, model: nn.Module) -> None:
        """Average their gradients in `synchronize`. All ranks must add the same ones, in the same order."""
        self._models[optimizer] = model

    def remove(self, optimizer: Optimizer) -> None:
        del self._models[optimizer]
        self.rounds.note_close()
        self.passes_per_step.pop(optimizer, None)
        self._versions.pop(optimizer, None)
        del self._passes[optimizer]
        self._counts_passes = False
        self._overlapped = None
        self._forget_removed()

    def add_module(
        self,
        module: nn.Module,
        is_trained: Callable[[], bool],
        is_stepped: Callable[[], bool],
        after_pass: Callable[[], None],
    ) -> None:
        """Average its gradients in every backward pass, even without an optimizer. Collective.

        Args:
            is_trained: While no module is, and there is no optimizer, a rank may run backward passes alone.
            is_stepped: Whether an optimizer that was not added updates it. See `is_pass_lone`.
            after_pass: Called after each backward pass that has averaged gradients.
        """
        self._modules[module] = _Added(is_trained, is_stepped, after_pass)
        self._add_hooks()
        self.rounds.restart(self.ranks)

    def remove_module(self, module: nn.Module) -> None:
        del self._modules[module]
        self._forget_removed()

    def _forget_removed(self) -> None:
        for p in self._hooks.keys() - set(self._parameters()):
            self._hooks.pop(p).remove()
        self._ddp = {model: ids for model, ids in self._ddp.items() if ids & set(map(id, self._hooks))}
        for ids in (self._averaged, self._consumed):  # a later parameter may get the id of a freed one, on one rank
            ids.intersection_update(map(id, self._parameters()))

    def restrict_ddp(self, models: Sequence[DistributedDataParallel]) -> None:
        """Let these models average within the learner. From now on every backward pass averages what they leave."""
        self._add_hooks()
        for model in models:
            if model not in self._ddp:
                ids = ddp.in_buckets(model)
                restricted = ddp.keep_within(model, self.process_group, self._are_all_in_forward)
                self._ddp[restricted] = ids

    def skip_ddp_parameters(self, models: Sequence[DistributedDataParallel]) -> None:
        """Like `restrict_ddp`, for models whose process group is the learner already. They stay as they are."""
        self._left_out |= {id(p) for model in models for p in model.parameters()}
        for p in [p for p in self._hooks if id(p) in self._left_out]:
            self._hooks.pop(p).remove()
        self._add_hooks()

    def _add_hooks(self) -> None:
        for p in self._parameters():
            if p.requires_grad and p not in self._hooks:
                self._hooks[p] = hooks.after_gradient(p, partial(self._note_gradient, id(p)))

    @contextmanager
    def paused(self, spared: Iterable[Tensor] = ()) -> Iterator[None]:
        """Inside the block a rank may run backward passes alone. One that all run averages the `spared` parameters."""
        ids = set(map(id, spared))
        with self._set_pause(True, ids & self._spared if self.is_paused else ids):
            yield

    def resumed(self) -> AbstractContextManager[None]:
        """Inside the block an outer `paused` has no effect."""
        return self._set_pause(False, set())

    @contextmanager
    def _set_pause(self, is_paused: bool, spared: set[int]) -> Iterator[None]:
        before = self.is_paused, self._spared
        self.is_paused = is_paused
        self._spared = spared
        try:
            yield
        finally:
            self.is_paused, self._spared = before

    def averages(self, module: nn.Module) -> bool:
        """Return whether a backward pass would now average the gradients of this module."""
        if self.has_lone_passes:
            return False
        return not self.is_paused or self._spared.issuperset(map(id, module.parameters()))

    def is_pass_lone(self) -> bool:
        """Return whether this backward pass is the rank's own, because another rank has gone on without it.

        That is allowed while no optimizer needs the mean: ranks may compute saliency maps for unequal shares of the
        data, or one may calibrate a trained model. All later passes are lone too, until something is added.
        """
        if self._models:
            return False
        if self.has_lone_passes:
            return True
        if any(each.is_stepped() for each in self._modules.values()):
            return False
        return self.are_all_in_unless_alone(Phase.ATTENDANCE) is None

    @property
    def has_lone_passes(self) -> bool:
        return self.rounds.has_lone_passes and not self._models

    def _warn_of_lone_pass(self) -> None:
        if self.ranks.rank == 0:
            log.warning(LONE_INSIDE_NO_SYNC if self._models else LONE_WITHOUT_OPTIMIZER)

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Inside the block this rank has no batches. It adds nothing to the mean, and gets no gradients."""
        self._has_joined = True
        try:
            yield
        finally:
            self._has_joined = False

    def _parameters(self) -> list[Tensor]:
        """Return all parameters, in the same order on all ranks. Clipping also counts those without an optimizer."""
        ignored = self._ignored()
        return [p for p in self._with_ignored() if id(p) not in ignored]

    def _with_ignored(self) -> Iterable[Tensor]:
        everything: list[Tensor] = []
        for optimizer, model in self._models.items():
            everything.extend(parameters_in(model))
            everything.extend(parameters_of(optimizer))
        for module in self._modules:
            everything.extend(parameters_in(module))
        return {id(p): p for p in everything}.values()

    def _ignored(self) -> set[int]:
        models = [*self._models.values(), *self._modules]
        return self._left_out.union(*map(ddp.ignored, models), *map(rank_local.unclaimed, models))

    # Forward and backward passes

    @contextmanager
    def last_backward(self) -> Iterator[None]:
        """The block is a step's last `backward()` on all ranks. NCCL averages gradients as they become ready.

        CPUs would have to stop computing to add them. They average in `synchronize`, which also takes other dtypes.
        """
        parameters = []
        if self.group.device.type == "cuda":
            parameters = [p for p in self._parameters() if p.requires_grad and p.dtype == torch.float32]
        if not parameters:
            yield
            return
        if self._overlapped is None or list(map(id, self._overlapped.parameters)) != list(map(id, parameters)):
            self._overlapped = OverlappedMean(parameters, self.group, self.wait)
        with self._overlapped.backward_pass() as averaged:
            yield
        self._averaged = averaged

    @contextmanager
    def left_to_ddp(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """The block is a backward pass on all ranks, in which DDP's buckets average the gradients of `parameters`."""
        self._in_buckets = set(map(id, parameters))
        try:
            yield
        finally:
            self._in_buckets = set()

    def _are_all_in_forward(self) -> bool:
        return not self.is_paused and self.are_all_in(Phase.FORWARD)

    def _note_gradient(self, key: int, _gradient: Tensor) -> None:
        self._averaged.discard(key)
        self._consumed.discard(key)
        if not (self._models or any(each.is_trained() for each in self._modules.values())):
            return
        if self.is_paused and key not in self._spared:
            self._passes = Counter(self.passes_per_step)  # the script marks its last pass by itself
        else:
            self._fresh.add(key)
            current = backward.current_pass()
            if current != self.last_pass:
                self.last_pass = current
                backward.call_at_end(self._end_backward)

    def _end_backward(self) -> None:
        with self.ranks.whereabouts.of_job.inside(BACKWARD):
            self._after_backward()

    def _after_backward(self) -> None:
        """Average the gradients of a backward pass that DDP has not averaged."""
        fresh = self._fresh
        self._fresh = set()
        self._averaged |= self._in_buckets
        used = [model for model, ids in self._ddp.items() if ids & fresh]
        for model in used:
            if model.is_reducing:
                self._averaged |= self._ddp[model]
                model.is_reducing = backward.is_nested()
        is_due = bool(fresh) and all(model.expects_mean for model in used)  # a nested pass may have left nothing
        if used and not backward.is_nested():
            for model in used:
                model.expects_mean = False
        if is_due and self.is_pass_lone():
            is_due = False
        if is_due and self.is_paused:
            is_due = self.are_all_in(Phase.PAUSED_BACKWARD)
        if is_due and self._count_pass(fresh):
            local = self._unaveraged(self._with_ignored()) - self._consumed
            if self.is_paused:
                local &= self._spared
            if local or self._in_buckets:  # another rank may have gradients beside the buckets
                self._sync(Phase.BACKWARD, local)
            if not backward.is_nested():
                for each in self._modules.values():
                    each.after_pass()
        self._versions = {each: _gradient_versions(each) for each, passes in self.passes_per_step.items() if passes > 1}

    def _count_pass(self, fresh: set[int]) -> bool:
        """Count a backward pass that has reached these parameters, and return whether to average after it."""
        if max(self.passes_per_step.values(), default=1) == 1:
            return True
        if backward.is_nested():  # as under reentrant activation checkpointing: it is a part of the outer pass
            return not self._counts_passes
        self._counts_passes = True
        reached = [each for each in self._models if not fresh.isdisjoint(map(id, parameters_of(each)))]
        self._passes.update(reached)
        return any(self._passes[each] >= self.passes_per_step.get(each, 1) for each in reached)

    def _unaveraged(self, parameters: Iterable[Tensor]) -> set[int]:
        """Return the ids of those parameters whose gradients have not been averaged yet."""
        ids = {id(p) for p in parameters if p.grad is not None} - self._averaged
        if self._has_joined or not ids:
            return set()
        return ids - self._ignored()

    # Synchronization

    def synchronize(self, phase: Phase, optimizer: Optimizer | None = None, update: bool = True) -> RankStatus:
        """Wait until no rank is in an earlier phase, and the gradients of `optimizer` are averaged. Collective.

        Args:
            phase: This rank's phase. In `Phase.JOIN` it returns when other ranks begin a step, or all have joined.
            optimizer: The optimizer that this rank is about to step, if any.
            update: False if this rank wants to skip the update.
        """
        if optimizer in self._versions:
            if self._versions[optimizer] != _gradient_versions(optimizer):  # as by clipping
                self.note_read(optimizer)
            del self._versions[optimizer]
        local = self._unaveraged(parameters_of(optimizer)) if optimizer else set()
        status = self._sync(phase, local, optimizer, update)
        if optimizer and phase is Phase.UPDATE:
            held = {id(p) for p in parameters_of(optimizer)}
            del self._passes[optimizer]
            self._averaged -= held  # a script may set the next ones without a backward pass
            self._consumed |= held & set(map(id, self._hooks))
            for model in self._ddp:
                model.end_step()
        return status

    def are_all_in(self, phase: Phase) -> bool:
        """Wait until no rank is in an earlier phase, and return whether none is in a later one. Collective."""
        return self.synchronize(phase).phase == phase

    def are_all_in_unless_alone(self, phase: Phase) -> bool | None:
        """Like `are_all_in`, before a pass that the other ranks may lack. Returns None if they do."""
        status = self._sync_unless_alone(phase, set(), may_be_alone=True)
        return None if status is None else status.phase == phase

    def note_read(self, optimizer: Optimizer) -> bool:
        """Note that the script has read its gradients, and return whether their mean was still being put off.

        If it has not called `synchronize` first, they are averaged after every backward pass from now on, since any
        pass may be a step's last.
        """
        if optimizer not in self._versions:
            return False
        self.passes_per_step[optimizer] = 1
        return bool(self._unaveraged(parameters_of(optimizer)))

    def mean_loss(self, optimizer: Optimizer, loss: float) -> float:
        """After a closure: average its gradients, and return the mean of its loss, for a line search. Collective."""
        self._loss = loss
        self._sync(Phase.BACKWARD, self._unaveraged(parameters_of(optimizer)))
        return self._loss

    def optimizer_of(self, status: RankStatus) -> Optimizer | None:
        """Return the optimizer whose step the ranks take, or None."""
        return None if status.optimizer < 0 else list(self._models)[int(status.optimizer)]

    def _sync(
        self, phase: Phase, local: set[int], optimizer: Optimizer | None = None, update: bool = True
    ) -> RankStatus:
        return cast(RankStatus, self._sync_unless_alone(phase, local, optimizer, update))

    @timeline.section("waiting_for_partners")
    def _sync_unless_alone(
        self,
        phase: Phase,
        local: set[int],
        optimizer: Optimizer | None = None,
        update: bool = True,
        may_be_alone: bool = False,
    ) -> RankStatus | None:
        """Exchange statuses until the other ranks have caught up, and take part in any average that one of them needs.

        Args:
            local: The ids of the parameters whose gradients this rank wants averaged.
            may_be_alone: See `StatusRounds.largest`. Only with it can the result be None.
        """
        index = list(self._models).index(optimizer) if optimizer else -1
        has_batch = not self._has_joined
        lr = 0.0
        if optimizer and phase is Phase.UPDATE:
            lr = float(optimizer.param_groups[0].get("lr") or 0)
        own = RankStatus(
            minus_phase=-phase,
            phase=phase,
            optimizer=index,
            is_stepping=has_batch and phase >= Phase.STEP,
            has_joined=self._has_joined,
            needs_average=bool(local) or phase is Phase.BACKWARD,
            skips_update=has_batch and not update,
            rank_with_batch=self.ranks.rank if has_batch else -1,
            minus_lr=-lr,
            lr=lr,
        )
        awaited = Phase.STEP if phase is Phase.JOIN else phase
        while True:
            numbers = self.rounds.largest(own, may_be_alone)
            if numbers is None:
                return None
            status = RankStatus(*numbers)
            earliest = -status.minus_phase
            if earliest == Phase.BACKWARD and status.is_stepping and not self.passes_per_step:
                raise CallError(
                    "some ranks of a learner call step(), and others backward(). As under DDP, they must run the same "
                    "number of backward passes in a step, and skip steps together"
                )
            if status.needs_average and earliest >= Phase.BACKWARD:
                self._average(local)
                own = own._replace(needs_average=False)
                local = set()
            if earliest >= awaited:
                return status

    def _average(self, local: set[int]) -> None:
        """Average the gradients that any rank asks for, and the loss. This rank asks for those with ids in `local`."""
        parameters = self._parameters()
        has_batch = not self._has_joined
        # One all-reduce carries all counts: a row for the ranks with batches and their loss, and one for each parameter
        rows = [(1, self._loss, 0) if has_batch else (0, 0, 0)]
        for p, (has_gradient, is_sparse) in zip(parameters, gradient_kinds(parameters, has_batch), strict=True):
            rows.append((id(p) in local, has_gradient, is_sparse))
        sums = torch.tensor(rows, dtype=torch.float64, device="cpu")
        self.wait(self._on_host.all_reduce(sums))
        (ranks_with_batches, loss, _), *counts = sums.tolist()
        self._loss = loss / ranks_with_batches

        chosen = []
        kinds = []
        for p, (is_needed, *kind) in zip(parameters, counts, strict=True):
            if is_needed:
                chosen.append(p)
                kinds.append(kind)
        if chosen:
            divisor = int(ranks_with_batches)
            average_gradients(chosen, has_batch, kinds, divisor, self.group, self.wait, self.bucket_elements)
        self._averaged |= set(map(id, chosen))
        if self._has_joined:
            for p in chosen:
                p.grad = None  # or the script's next backward pass might add to them
        if self._hooks and not all(p in self._hooks for p in chosen):
            self._add_hooks()  # they have been unfrozen or added

    def bucket_elements(self, nbytes: int, dtype: torch.dtype) -> int:
        """Return how many elements of a model of `nbytes` one operation of `group` takes."""
        if self.group.device.type == "cpu" and self.ranks.nodes == 1:
            return HOST_BUCKET_BYTES // dtype.itemsize
        return scratch_elements(nbytes, dtype)

    def wait(self, done: Done) -> None:
        """Wait for an operation among the learner's ranks. Stall messages use the ranks of the whole job."""
        job = self.ranks.whereabouts.of_job
        job.wait_for(done, lambda: f"rank {job.rank} waits for its learner's other ranks", self.ranks.stall_timeout)


def _gradient_versions(optimizer: Optimizer) -> list[int]:
    """Return how often each of its gradients has been changed in place."""
    return [p.grad._version for p in parameters_of(optimizer) if p.grad is not None]
