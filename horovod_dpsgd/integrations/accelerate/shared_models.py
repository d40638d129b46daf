"""Give accelerate's prepared models what DistributedDataParallel (DDP) gives them, over the ranks of one learner.

A model starts from rank 0's weights. Its gradients are averaged and its buffers broadcast in every backward pass,
whichever optimizer holds it. DDP's buckets do that during `accelerator.backward`. Passes that they cannot take are
averaged when they end: those with unused parameters, sparse gradients or reentrant checkpointing, and a plain
`loss.backward()`. Under `torch.compile` the average begins late.

Gradients are each rank's own until the script prepares an optimizer, calls `accelerator.backward`, or calls the wrapper
in training mode. Without an optimizer, unequal numbers of passes end the averaging.

A model stays each rank's own if only some ranks prepare it, if its shapes differ between them, or if it is prepared
during asynchronous training. One that is prepared between steps keeps its learner's weights.
"""

import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import broadcast_parameters
from horovod_dpsgd.algorithms.learner.buffers import BufferBroadcast, shared_buffers
from horovod_dpsgd.algorithms.learner.learner_gradients import BACKWARD, LearnerGradients, Phase
from horovod_dpsgd.algorithms.learner.multi_rank import gradients_of_learner
from horovod_dpsgd.integrations.accelerate import callers, prepared_model
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.connecting import connect_any
from horovod_dpsgd.job.learners import STALL_TIMEOUT, Learners
from horovod_dpsgd.pytorch import ddp, devices
from horovod_dpsgd.pytorch.buckets import Buckets, nodes_of
from horovod_dpsgd.pytorch.tensors import is_wrapper, is_writable
from horovod_dpsgd.script import choice
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.state.state_sync import start_from_mean
from horovod_dpsgd.script.step.participant import Participant, of_model, open_in
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import own_code, processes
from horovod_dpsgd.system.once import Once

PREPARE = "prepare()"  # in stall messages
BUCKET_OPTIONS = ("bucket_cap_mb", "gradient_as_bucket_view")  # of DistributedDataParallelKwargs
PLUMBING = {"accelerate", "horovod_dpsgd"}  # whose lines may differ between hosts
NOT_SHARED = (
    "the ranks do not all prepare this %s in the same line, in time and with the same shapes, so each keeps its own "
    "weights and gradients until an optimizer of it is prepared"
)


@dataclass
class _Shared:
    """A module whose gradients the ranks of a learner average.

    Attributes:
        owner: Returns None once the script has dropped its accelerator and the prepared models.
    """

    module: nn.Module
    gradients: LearnerGradients
    buckets: Buckets | None
    buffers: BufferBroadcast | None
    owner: weakref.ref[SharedModels]

    def after_pass(self) -> None:
        if self.buffers:
            self.buffers.after_pass()


class _OnNewOptions(StepObserver):
    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call

    def note_new_options(self) -> None:
        self._call()


_shared: dict[nn.Module, _Shared] = {}  # in the same order on all ranks, which may drop an accelerator at other times
_warn_once = Once(log.warning)


class SharedModels:
    """The trainable models that one accelerator has prepared.

    Args:
        options: The arguments of its `DecentralizedOptimizer`s.
        mean: Has these optimizers.

    Attributes:
        use: Of the models that have not been released.
    """

    def __init__(self, options: Mapping[str, Any], mean: Mean) -> None:
        self._options = options
        self._mean = mean
        self.use = prepared_model.Use()
        self._is_ssgd = False
        self._prepared_at = Counter[str]()
        self._chosen_ranks: int | None = None  # of a learner, once an optimizer has been prepared
        self._handlers: dict[nn.Module, Any] = {}  # of the modules that all ranks have prepared

    @cached_property
    def job(self) -> Learners:
        return replace(connect_any(), stall_timeout=self._options.get("stall_timeout", STALL_TIMEOUT))

    @property
    def is_one_learner(self) -> bool:
        """Whether all ranks of the job average their gradients in each backward pass."""
        if processes.is_elastic() or (self._is_ssgd and self.job.size > 1):
            return False
        return len(self._members) == 1

    @property
    def _members(self) -> list[list[int]]:
        return subgroups.members(self.job.node_of, self._ranks_per_learner)

    @property
    def _ranks_per_learner(self) -> subgroups.RanksPerLearner:
        """The option, if it fits the job. Only an optimizer refuses it, since a script may evaluate on fewer ranks."""
        wanted: subgroups.RanksPerLearner = self._chosen_ranks or self._options.get("ranks_per_learner")
        if wanted == "host":
            fits = subgroups.are_hosts_equal(self.job.node_of)
        else:
            fits = isinstance(wanted, int) and wanted > 0 and self.job.size % wanted == 0
        return wanted if fits else None

    def averages_over_job(self, module: nn.Module) -> bool:
        """Return whether any optimizer may train this prepared module."""
        return self.is_one_learner and (self.job.size == 1 or module in _shared)

    def add(self, module: nn.Module, placed: nn.Module, handler: Any) -> nn.Module:
        """Return the prepared model. Unless it is frozen or the job is elastic, wait to see whether all prepare it.

        Args:
            module: The script's model.
            placed: What accelerate has made of it, without DDP.
            handler: The script's `DistributedDataParallelKwargs`, or None.
        """
        job = self.job
        trainable = [p for p in module.parameters() if p.requires_grad]
        if job.size == 1 or processes.is_elastic() or not trainable:  # accelerate does not wrap these either
            self.use.is_trained |= bool(trainable)  # without a wrapper, calls in training mode go unnoticed
            return placed
        is_new = module not in _shared or _shared[module].owner() is not self
        if is_new and self._do_all_prepare(module):
            with job.inside(PREPARE):
                self._share(module, handler)
        register_comm_hook = partial(self._register_comm_hook, _shared.get(module))
        parts = prepared_model.Parts(placed, module, self.use, partial(self.no_sync, module), register_comm_hook)
        if handler is not None:
            handler.register_comm_hook(parts)
        prepared = prepared_model.wrap(parts)
        self.use.is_trained |= prepared is placed
        return prepared

    def _do_all_prepare(self, module: nn.Module) -> bool:
        """Return whether all ranks prepare a module of the same shapes, in the same line of the script."""
        job = self.job
        is_lazy = any(map(nn.parameter.is_lazy, [*module.parameters(), *module.buffers()]))
        is_asynchronous = any(each.algorithm.asynchronous for each in open_in[job.group])  # nobody can tell then
        if is_lazy or is_asynchronous:
            return False
        do_all = self._are_all_here() and _has_same_layout(module, job)
        if not do_all and job.rank == 0:
            _warn_once(NOT_SHARED, type(module).__name__)
        return do_all

    def _are_all_here(self) -> bool:
        job = self.job
        record = job.whereabouts.record()
        lines = own_code.running_lines(PLUMBING)
        # Under `main_process_first` the ranks come to the same line one after the other
        site = f"{lines} {record.collectives} {record.script.collectives}"
        self._prepared_at[site] += 1  # one line may prepare several models
        call = callers.Call(PREPARE, f"{site} {self._prepared_at[site]}")
        (own_ranks,) = (ranks for ranks in self._members if job.rank in ranks)
        # A model that is not shared can still be used, so a rank that does not come is no reason to end or hang
        return callers.of(job).are_all(job, call, own_ranks, is_optional=True)

    def _share(self, module: nn.Module, handler: Any) -> None:
        job = self.job
        _remove_dropped(job, module)
        self._is_ssgd = choice.wants_ssgd(job)  # its optimizer averages the gradients
        members = choice.choose_members(job, self._ranks_per_learner)
        was_trained_together = bool(of_model(module, job.group)) or start_from_mean(module, job)
        # Between steps, it may be a copy of each learner's own weights, such as a moving average
        has_begun = not self._is_ssgd and _has_training_begun(job)
        if not (was_trained_together or has_begun):
            broadcast_parameters(_to_broadcast(module), job)
        self._handlers[module] = handler
        if self._is_ssgd or len(members) == job.size:
            return
        self._average_within_learner(module)
        if has_begun and not was_trained_together:
            broadcast_parameters(_to_broadcast(module), _shared[module].gradients.ranks)

    def follow(self, participant: Participant, modules: list[nn.Module]) -> None:
        """Average an optimizer's models among the ranks that it has chosen, and later among any others. Collective."""

        def regroup() -> None:
            ranks = self._chosen_ranks = participant.replica.size
            for module in filter(self._handlers.__contains__, modules):
                if module in _shared and _shared[module].gradients.ranks.size != ranks:
                    _remove(module)
                if module not in _shared and ranks > 1:
                    self._average_within_learner(module)

        if not (processes.is_elastic() or self._is_ssgd):
            regroup()
            participant.observers.append(_OnNewOptions(regroup))

    def _average_within_learner(self, module: nn.Module) -> None:
        members = self._members
        handler = self._handlers[module]
        device = next((p for p in module.parameters() if p.requires_grad), next(module.parameters())).device
        gradients = gradients_of_learner(self.job, members, device)
        shared = _Shared(module, gradients, None, None, weakref.ref(self))
        settings = handler.to_kwargs() if handler is not None else {}
        if gradients.process_group is not None:
            options = {name: settings[name] for name in BUCKET_OPTIONS if name in settings}
            shared.buckets = Buckets(module, gradients.process_group, options)
        with_statistics = len(members) == 1  # several learners average theirs
        if settings.get("broadcast_buffers") is not False and shared_buffers(module, with_statistics):
            shared.buffers = BufferBroadcast(module, gradients, None, with_statistics)
        use = self.use
        gradients.add_module(module, lambda: use.is_trained, lambda: use.is_stepped, shared.after_pass)
        _shared[module] = shared

    def _register_comm_hook(self, shared: _Shared | None, state: object, hook: object) -> None:
        """A hook communicates in the default process group, so several learners leave it out."""
        if shared and shared.buckets and self.is_one_learner:
            shared.buckets.communication_hook = state, hook

    def _own(self) -> list[_Shared]:
        return [each for each in _shared.values() if each.owner() is self]

    def release(self) -> list[nn.Module]:
        """Stop averaging the models, and return them. All ranks must call it."""
        modules = [each.module for each in self._own()]
        for module in modules:
            _remove(module)
        self.use = prepared_model.Use()
        self._chosen_ranks = None
        self._handlers = {}
        return modules

    def no_sync(self, model: object) -> AbstractContextManager[None]:
        """Inside the block no gradients are averaged, except those of the other prepared models."""
        own = self._own()
        if not own:
            return self._mean.no_sync()
        paused = set(model.parameters()) if isinstance(model, nn.Module) and len(own) > 1 else set()
        others = [each.module for each in own if paused.isdisjoint(each.module.parameters())]
        if len(others) == len(own):  # it names none of them
            others = []
        return own[0].gradients.paused(p for module in others for p in module.parameters())

    def sync(self) -> AbstractContextManager[None]:
        """Inside the block an outer `no_sync` has no effect."""
        own = self._own()
        return own[0].gradients.resumed() if own else nullcontext()

    @contextmanager
    def backward_pass(self, loss: Tensor, is_plain: bool) -> Iterator[None]:
        """The block runs the backward pass of `loss`. One rank alone may run one that reaches no prepared model.

        Args:
            is_plain: Whether the pass covers the whole graph, and makes no new one.
        """
        self.use.is_trained = True
        own = self._own()
        usages = [optimizer.participant.usage for optimizer in self._mean.optimizers]
        broadcasts = {buffers.module: buffers for usage in usages for buffers in usage.buffer_broadcasts}
        broadcasts |= {each.module: each.buffers for each in own if each.buffers}
        with ExitStack() as stack:
            if own:
                stack.enter_context(self.job.inside(BACKWARD))
            for buffers in broadcasts.values():
                stack.enter_context(buffers.after_backward())
            chosen = _choose_buckets(own, loss) if is_plain and not devices.is_capturing() else []
            for buckets in chosen:
                stack.enter_context(buckets.armed(loss))
            if chosen:
                stack.enter_context(own[0].gradients.left_to_ddp(p for each in chosen for p in each.parameters))
            yield


def has_lone_passes(module: nn.Module) -> bool:
    """Return whether the gradients of a shared module are no longer averaged. See `LearnerGradients.is_pass_lone`."""
    return module in _shared and _shared[module].gradients.has_lone_passes


def _has_same_layout(module: nn.Module, job: Learners) -> bool:
    """Return whether the module has the same tensors on all ranks, apart from their values. Collective."""
    layout = [(name, t.shape, t.dtype, t.requires_grad) for name, t in _to_broadcast(module).items()]
    with job.inside(PREPARE):
        return len(set(job.gather(zlib.crc32(repr(layout).encode())))) == 1


def _choose_buckets(models: list[_Shared], loss: Tensor) -> list[Buckets]:
    """Return the buckets that can take this pass on all ranks of the learner."""
    due = {
        index: each.buckets
        for index, each in enumerate(models)
        if each.buckets and each.gradients is models[0].gradients and each.gradients.averages(each.module)
    }
    nodes = nodes_of(loss) if due else set()
    chosen = {index for index, buckets in due.items() if nodes and buckets.can_take(nodes)}
    if not chosen:
        return []
    gradients = models[0].gradients
    phase = Phase.PAUSED_FORWARD if gradients.is_paused else Phase.FORWARD
    if gradients.is_pass_lone() or not gradients.are_all_in(phase):  # or another has begun its pass without them
        return []
    if len(models) > 1:
        chosen = set.intersection(*gradients.ranks.gather(chosen, BACKWARD))
    return [due[index] for index in sorted(chosen)]


def _has_training_begun(job: Learners) -> bool:
    """Return whether an optimizer that is still open has taken or loaded steps. Collective."""
    return any(job.gather(any(each.algorithm.step for each in open_in[job.group])))


def _to_broadcast(module: nn.Module) -> dict[str, Tensor]:
    ignored = ddp.ignored(module)
    named = [*module.named_parameters(), *module.named_buffers()]
    plain = {name: t for name, t in named if not (t.is_meta or is_wrapper(t))}
    return {name: t for name, t in plain.items() if id(t) not in ignored and is_writable(t)}


def _remove_dropped(job: Learners, replaced: nn.Module) -> None:
    """Remove `replaced`, and the modules whose accelerators all ranks have dropped. Collective."""
    everyone = job.gather([each.owner() is None for each in _shared.values()])
    for module, *dropped in zip(list(_shared), *everyone, strict=True):
        if all(dropped) or module is replaced:
            _remove(module)


def _remove(module: nn.Module) -> None:
    shared = _shared.pop(module)
    shared.gradients.remove_module(module)
    shared.buckets = None  # they hold a copy of the gradients, and the script may keep its prepared model
