"""Models under PyTorch's DistributedDataParallel (DDP): disable its all-reduce, or limit it to a subgroup."""

import functools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn, cast

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.pytorch import never_compiled, private
from horovod_dpsgd.pytorch.modules import modules_in
from horovod_dpsgd.system import processes

# With a static graph DDP averages in the first backward pass, whatever the other two say (pytorch/pytorch#143580)
SWITCHES = ("require_backward_grad_sync", "require_forward_param_sync", "static_graph")
CALLBACKS = ("may_reduce", "broadcast_within")  # of `InSubgroup`
IGNORED = "_ddp_params_and_buffers_to_ignore"  # a module's attribute
REGROUP = "let DistributedDataParallel average among the ranks of a learner"
_OFF: Any = property(lambda _model: False, lambda _model, _wanted: None)


class Unsynchronized(DistributedDataParallel):
    """DDP that averages neither gradients nor buffers, as inside `no_sync()`, whatever the script sets.

    Scripts that accumulate gradients set `require_backward_grad_sync` themselves. The properties shadow the instance
    attributes that DDP's constructor has set, so `synchronize` finds their values unchanged.
    """

    original: type[DistributedDataParallel] = DistributedDataParallel
    require_forward_param_sync = static_graph = _OFF
    would_synchronize = True  # what the script has set `require_backward_grad_sync` to

    @property
    def require_backward_grad_sync(self) -> bool:
        return False

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, is_wanted: bool) -> None:
        self.would_synchronize = is_wanted

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        before = self.would_synchronize
        self.would_synchronize = False
        try:
            yield
        finally:
            self.would_synchronize = before

    def join_hook(self, **_: Any) -> NoReturn:
        raise RuntimeError("DPSGD does not use DDP's Join: call optimizer.join() after the last batch of an epoch")

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """No optimizer averages the weights of a copy or a pickle, so these average gradients again."""
        state = self.__getstate__() | {"require_forward_param_sync": False}  # one rank alone may evaluate it
        return object.__new__, (self.original,), {key: value for key, value in state.items() if key not in CALLBACKS}


class InSubgroup(Unsynchronized):
    """DDP whose buckets are all-reduced in a subgroup, in the passes for which `may_reduce` allows it.

    Attributes:
        is_reducing: Whether the next backward pass does that.
        expects_mean: Whether plain DDP would average in it. Not inside `no_sync()`, nor after a pass through `module`.
        broadcast_within: Takes the place of DDP's broadcast of buffers.
    """

    may_reduce: Callable[[], bool] | None = None
    broadcast_within: Callable[[], None] | None = None
    is_reducing = expects_mean = False

    @Unsynchronized.require_backward_grad_sync.getter  # type: ignore[attr-defined]
    def require_backward_grad_sync(self) -> bool:
        return self.is_reducing

    def forward(self, *inputs: Any, **named: Any) -> Any:
        if torch.is_grad_enabled():
            self._decide()
        return super().forward(*inputs, **named)

    @never_compiled
    def _decide(self) -> None:
        # A communication hook has a process group of its own. A pass in evaluation mode may be that of a single rank
        is_plain = self.training and not (vars(self).get("_comm_hooks") or vars(self).get("_use_python_reducer"))
        self.expects_mean = self.would_synchronize
        if self.broadcast_within:  # first: a rank that waits there alone keeps the others out of DDP's all-reduce
            self.broadcast_within()
        self.is_reducing = bool(is_plain and self.would_synchronize and self.may_reduce and self.may_reduce())

    def end_step(self) -> None:
        """Collective. DDP reorders its buckets once, in the next forward pass, which some ranks may never run."""
        self.is_reducing = False
        if self.may_reduce:
            private(self.reducer, "_rebuild_buckets", REGROUP)()


@functools.cache
def _derived(base: type[Unsynchronized], kind: type[DistributedDataParallel]) -> type[Unsynchronized]:
    return type(kind.__name__, (base, kind), {"original": kind})


def keep_within(
    model: DistributedDataParallel, group: distributed.ProcessGroup | None, may_reduce: Callable[[], bool]
) -> InSubgroup:
    """Let the model average gradients in `group` only.

    It averages nothing without a group, with a static graph, or if its buckets are not those of `in_buckets`.
    """
    stop_synchronizing([model])
    confined: Any = model
    confined.__class__ = _derived(InSubgroup, confined.original)
    confined.expects_mean = active() is model and vars(model)["require_backward_grad_sync"]  # found in a forward pass
    count = private(model, "_get_ddp_logging_data", REGROUP)()["num_parameter_tensors"]
    if group is not None and not vars(model)["static_graph"] and count == len(in_buckets(model)):
        private(model.reducer, "_update_process_group", REGROUP)(group)
        confined.may_reduce = may_reduce
    return cast(InSubgroup, model)


def in_buckets(model: DistributedDataParallel) -> set[int]:
    """Return the ids of the parameters that DDP averages, unless some were frozen or unfrozen after it was made."""
    parameters, _ = private(model, "_build_params_for_reducer", REGROUP)()
    return set(map(id, parameters))


def found_in(model: nn.Module, learners: int) -> list[DistributedDataParallel]:
    """Return the DDP modules in `model`. Raises ValueError if one averages with only some of the learners."""
    modules = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    for module in modules:
        size = distributed.get_world_size(module.process_group)
        if size != learners and not processes.is_elastic():  # there each learner has a process group of its own
            raise ValueError(f"DistributedDataParallel has {size} of {learners} ranks: give it all of them")
    return modules


def active() -> DistributedDataParallel | None:
    """Return the DDP module whose forward pass has begun."""
    if not distributed.is_initialized():
        return None
    return private(DistributedDataParallel, "_active_ddp_module", "find DistributedDataParallel around a model")


def ignored(model: nn.Module) -> set[int]:
    """Return the ids of the parameters and buffers that DDP was told to ignore: each learner has its own."""
    ids: set[int] = set()
    for module in modules_in(model):
        if vars(module).get(IGNORED):
            names = {name.lstrip(".") for name in vars(module)[IGNORED]}
            ids |= {id(t) for name, t in (*module.named_parameters(), *module.named_buffers()) if name in names}
    return ids


def ignore(model: nn.Module, names: set[str]) -> None:
    """Add the model's parameters of these names to those that are `ignored`."""
    if names:
        vars(model)[IGNORED] = sorted(names.union(vars(model).get(IGNORED, ())))


def stop_synchronizing(models: Iterable[DistributedDataParallel]) -> None:
    """Let these models leave gradients and buffers as they are."""
    for model in models:
        for switch in SWITCHES:
            private(model, switch, "keep DistributedDataParallel from averaging gradients")
        if not isinstance(model, Unsynchronized):
            model.__class__ = _derived(Unsynchronized, type(model))


def synchronize(model: nn.Module) -> None:
    """Undo `stop_synchronizing` and `keep_within`."""
    for module in model.modules():
        if isinstance(module, Unsynchronized):
            cast("Any", module).__class__ = module.original
            vars(module).pop("broadcast_within", None)
            if vars(module).pop("may_reduce", None) and distributed.is_initialized():
                private(module, "_update_process_group", REGROUP)(module.process_group)
            if module.static_graph and distributed.is_initialized():
                _forget_graph(module)


def _forget_graph(model: Any) -> None:
    """Rebuild DDP's reducer, which has recorded the unsynchronized backward passes as part of the static graph."""
    part = functools.partial(private, model, purpose="let DistributedDataParallel with a static graph continue")
    hooks = part("_comm_hooks")
    model._comm_hooks = []
    part("_remove_autograd_hooks")()
    parameters, are_sparse = part("_build_params_for_reducer")()
    part("_ddp_init_helper")(parameters, are_sparse, {}, True)
    model.static_graph = False
    part("_set_static_graph")()
    for hook, state in hooks:
        model.register_comm_hook(state, hook)
