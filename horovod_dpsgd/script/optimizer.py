"""`DecentralizedOptimizer`: wrap an optimizer to train by DPSGD, as `hvd.DistributedOptimizer` does for SSGD."""

from __future__ import annotations

import atexit
import itertools
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd import ddp, topology, trial
from horovod_dpsgd.algorithms import Outer, Settings, averaging
from horovod_dpsgd.algorithms.adpsgd import ADPSGD
from horovod_dpsgd.algorithms.decentralized import Decentralized, is_of_pytorch
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.moving import moving_averages
from horovod_dpsgd.algorithms.ssgd_script import GradientAveraging
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.gossip.joining import Joining
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.learners import STALL_TIMEOUT, Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.agreement import (
    Start,
    broadcast_state,
    learnt,
    note_closed,
    start_from_mean,
)
from horovod_dpsgd.script.forward_hook import ForwardHook
from horovod_dpsgd.script.mistakes import Comparison, check_no_gradient_averaging, log, warn_about_unaveraged
from horovod_dpsgd.script.wrapper import Wrapper
from horovod_dpsgd.topology import lazy

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

ALGO = "DPSGD_ALGO"  # in the environment, so that scripts and frameworks can be compared unchanged: "ssgd"

_open: weakref.WeakSet[DecentralizedOptimizer] = weakref.WeakSet()  # the optimizers that are not closed
_numbers = itertools.count()


class DecentralizedOptimizer(Wrapper):
    """Wrap `optimizer`, which holds parameters of `model`, so that every `step()` is a step of DPSGD (eq. 2).

    `step()` averages the weights with this step's partners, then applies the wrapped optimizer's update. The model
    stays an ordinary PyTorch model: its parameters keep their memory, and may be changed between steps in any way.
    Partners read a copy of the weights. It is made when the next forward pass in training mode begins, or by `step()`.
    `zero_grad`, `param_groups`, step hooks, learning-rate schedulers and every attribute that this class lacks are the
    wrapped optimizer's.

    topology: "matching" (one random partner a step, as in the paper), "ring", "random-ring", "complete", "exponential",
        "hierarchical" (means of nodes), or a `Topology`.
    seed: of a random topology; equal on all learners.
    stall_timeout: seconds after which a learner that waits for another ends the job (0: never).
    compression: "bfloat16" exchanges weights rounded to bfloat16.
    local_steps: average only at every so many steps; nothing is sent in between.
    mixing_strength: move only this fraction of the way to the average. A number, or a function of the step.
    mixing_delay: mix what was published so many steps before, so that an exchange may take longer than a step. It must
        be below `local_steps`, and may be all of the steps between two exchanges.
    mix_after_update: average the updated weights. By default the update is applied to the averaged weights.
    outer_lr, outer_momentum: an outer optimizer over the local steps, as in DiLoCo (see `algorithms.outer`).
    mesh: for a model that `fully_shard` has divided: the mesh over its replicas, as mesh["replicate"] (see `sharded`).
    asynchronous: AD-PSGD, in which no learner waits for another's step. It cannot be combined with compression,
        mixing_strength, mix_after_update or outer_lr.

    All learners start from the weights, buffers, hyper-parameters and optimizer state that rank 0 has at the first
    step. If a closed optimizer has trained the model before, they start from the mean of their weights.

    With DPSGD_ALGO=ssgd in learner 0's environment gradients are averaged instead of weights, and the options of mixing
    have no effect: a script that is otherwise the same trains by SSGD (`algorithms.ssgd_script`).

    Weights differ between learners: evaluate and save inside `with optimizer.averaged():`, where the model holds their
    mean. Only the parameters in `optimizer` are exchanged, so several optimizers can share one model.

    On GPUs call `torch.cuda.set_device(horovod_dpsgd.local_rank() % torch.cuda.device_count())` before the model is
    made.

    Constructing, `step`, `join`, `averaged` and `close` are collective: every learner must call them equally often.
    Raises ValueError for parameters that `FlatParameters` cannot hold, for models or topologies that differ between
    learners, for a model or optimizer that averages gradients (DistributedDataParallel, Horovod's), and for a topology
    that has no compressed exchange or (as "hierarchical") none on GPUs. Raises MachineError if there is too little
    shared memory, or if several processes were started but MPI does not connect them.
    """

    _step_supports_amp_scaling = True  # GradScaler then sets `found_inf` and `grad_scale`, and always calls `step`

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        topology: str | topology.Topology = "matching",
        seed: int = 0,
        stall_timeout: float = STALL_TIMEOUT,
        compression: Literal["none", "bfloat16"] = "none",
        local_steps: int = 1,
        mixing_strength: float | Callable[[int], float] = 1.0,
        mix_after_update: bool = False,
        outer_lr: float | None = None,
        outer_momentum: float = 0.9,
        asynchronous: bool = False,
        mesh: DeviceMesh | None = None,
        mixing_delay: int = 0,
    ) -> None:
        if compression not in ("none", "bfloat16"):
            raise ValueError(f'compression is "none" or "bfloat16", not {compression!r}')
        learners = replace(connect(), stall_timeout=stall_timeout)
        others = mix_after_update, mixing_strength, outer_lr, compression, mixing_delay
        if asynchronous and others != (False, 1, None, "none", 0):
            raise ValueError("asynchronous takes topology and local_steps, and none of the other ways of mixing")
        check_no_gradient_averaging(model, optimizer, is_sharded=mesh is not None)
        super().__init__(optimizer)
        with learners.inside("DecentralizedOptimizer()"):
            env = learners.broadcast({name: os.environ.get(name) for name in (ALGO, trial.WISH)})
        algorithm: type[Decentralized] = _algorithm(env[ALGO]) or (ADPSGD if asynchronous else DPSGD)
        self._trial = trial.begin(env[trial.WISH], learners)
        if algorithm is GradientAveraging and learners.rank == 0:  # the word may be left over from another run
            log.warning("%s=ssgd is set: gradients are averaged, and no weights", ALGO)
        self._given_model, under_ddp = model, ddp.found_in(model, learners.size)
        model = model.module if isinstance(model, DistributedDataParallel) else model
        self._forward_hook = ForwardHook(self._begin_forward, model)
        self._refresh: Callable[[], None] = _nothing
        if mesh is not None:
            from horovod_dpsgd.script import sharded  # loads much of PyTorch

            learners, optimizer, model, self._refresh = sharded.seen(learners, optimizer, model, mesh)
        if learners.rank == 0 and learners.size > 1 and any(other._steps for other in _optimizers_of(model)):
            log.warning(
                "an open DecentralizedOptimizer has trained this model: all learners go on from learner 0's weights. "
                "Call its close() before, to go on from their mean"
            )
        with learners.inside("DecentralizedOptimizer()"):
            self._joining = Joining(learners)
            learners = replace(learners, while_waiting=_attend)
            was_trained = start_from_mean(model, learners)
            settings = Settings(
                lazy(_topology(topology, learners, seed), local_steps, mixing_strength),
                compression == "bfloat16",
                mixing_delay=mixing_delay,
                mix_after_update=mix_after_update or outer_lr is not None,
                outer=None if outer_lr is None else Outer(outer_lr, outer_momentum),
                ahead=False,
            )
            self.algorithm: Decentralized = algorithm(optimizer, model, learners, settings)
            self.algorithm.take_ddp(under_ddp, self._trial.is_uneven)
            if not was_trained:
                broadcast_state(optimizer, learners)
        has_begun = any(other._start.has_begun for other in _optimizers_of(model))
        self._start: Start = Start(self.algorithm, has_begun)
        self._compare()
        self._passes = 0  # forward passes of this step
        self._has_begun = self._has_seen_training = self._is_closed = False
        self._has_other_weights = False  # than those at which the gradients were taken
        self._number = next(_numbers)
        self._steps: int = 0  # since construction, without those in join()
        self._steps_at_join = 0
        self._forward_hook.add()
        _open.add(self)
        atexit.register(self._close_at_exit)

    # Steps

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one step of DPSGD; return the result of `closure`, if given. Raises RuntimeError after `close`.

        LBFGS, and optimizers that are not PyTorch's own, may call the closure several times, at different weights.
        Their change to the weights is then added to the average.

        Under `torch.amp.GradScaler` a learner whose gradients overflowed still averages, but skips its own update.
        """
        self._check_open()
        self._refresh()
        loss = None
        has_gradients = self._prepare_step()
        with self.algorithm.learners.inside("step()"):
            if not self._has_begun:
                self._begin_all()
            if self._take_masters():
                self._begin_step()
            if self._passes + (closure is not None or not self._has_gradients()) > 1:  # not the one that has published
                self.algorithm.keep_restored_weights()
        if closure is not None and self._calls_closure:
            with self._trial.rates(self.optimizer):
                loss = self.optimizer.step(self.algorithm.closure(closure))
            self._end_step(update=False)
            return loss
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
            has_gradients = True
        self._end_step(self._unscale_gradients() and has_gradients)
        return loss

    @property
    def _calls_closure(self) -> bool:
        """Whether the wrapped optimizer may need the closure itself, and not just the gradients."""
        return type(self.optimizer) is torch.optim.LBFGS or not is_of_pytorch(self.optimizer)

    def _prepare_step(self) -> bool:
        """Agree on the state to start from, and from now on exchange new parameters, too.

        Returns False if this learner got weights from rank 0, so that its gradients are those of other weights.
        """
        with self.algorithm.learners.inside("step()"):
            if not self._agree():
                for optimizer in _optimizers_of(self.algorithm.model):
                    optimizer._has_other_weights = True
            has_other_weights, self._has_other_weights = self._has_other_weights, False
            return self._take_new_parameters() and not has_other_weights

    def _take_new_parameters(self) -> bool:
        """Exchange parameters that were added or unfrozen. Returns whether this learner has kept its weights."""
        if not self.algorithm.has_new_parameters():
            return True
        keeps_weights = self.algorithm.take_new_parameters()
        self._compare()
        self._has_begun = False
        return keeps_weights

    def _take_masters(self) -> bool:
        """Exchange the master copies that the optimizer has made of its weights. Returns whether there are new ones."""
        has_new = self.algorithm.may_have_made_masters() and self.algorithm.take_masters()
        if has_new:
            self._compare()
            self._has_begun = False
        return has_new

    def _has_gradients(self) -> bool:
        return any(p.grad is not None for p in self.algorithm.held_parameters())

    def _end_step(self, update: bool) -> None:
        with self.algorithm.learners.inside("step()"), self._trial.rates(self.optimizer):
            self.algorithm.end_step(update)
            self.algorithm.masters.write_back(update)
        if self._steps == 0:
            warn_about_unaveraged(self.algorithm.model, _exchanged())
        self._steps += 1
        self._passes = 0
        self._has_begun = False
        self._note_step()

    def _note_step(self) -> None:
        """Tell a trial of `headroom` of a step, which may be the last. Of several optimizers the first one counts."""
        if self._trial is trial.NO_TRIAL or any(optimizer._number < self._number for optimizer in _open):
            return
        self._trial.note(self.optimizer, not self.algorithm.sends_gradients_late)
        if self._trial.is_complete:
            if self.algorithm.joins_by_ddp:
                self.join()  # others may be without batches, and in it already
            with self.algorithm.learners.inside("step()"):
                self._trial.end()

    def join(self) -> None:
        """Keep averaging with the learners that still have batches; return when none has any left. Collective.

        Call it after the last batch of an epoch, like `hvd.join()`, if learners have unequal numbers of batches. Other
        optimizers of the model that have taken as many steps in the epoch go on averaging, too.
        """
        self._check_open()
        self._refresh()
        self._trial.note_join()
        own_steps = self._steps - self._steps_at_join
        optimizers = _optimizers_of(self.algorithm.model)
        together = [optimizer for optimizer in optimizers if optimizer._steps - optimizer._steps_at_join == own_steps]

        def average() -> None:
            for optimizer in together:  # first of all: another learner may wait for them in another order
                if not optimizer._has_begun:
                    optimizer.algorithm.begin_step()
                    optimizer._has_begun = True
            for optimizer in together:
                optimizer._average_only()

        with self.algorithm.learners.inside("join()"):
            self._agree()
            if self.algorithm.joins_by_ddp:
                self.algorithm.join()
                for optimizer in together:
                    missed = optimizer.algorithm.catch_up()
                    optimizer._steps_at_join = optimizer._steps
                self._trial.note_missed(missed)
                return
            if own_steps == 0:  # it had no batches: the others are about to do the same in step()
                for optimizer in together:
                    optimizer._take_new_parameters()
            if self._has_begun:  # by a forward pass that no step followed. Others may take part in this step already
                average()
            self._joining.join(self.algorithm.step, average)
        for optimizer in together:
            optimizer._steps_at_join = optimizer._steps

    def _average_only(self) -> None:
        """End a step that has begun, without a gradient."""
        if self._take_masters():
            self.algorithm.begin_step()
        self.algorithm.keep_restored_weights()
        with self._trial.rates(self.optimizer):
            self.algorithm.end_step(update=False)
        self.algorithm.masters.write_back(updated=False)
        self._passes = 0
        self._has_begun = False
        self._note_step()

    def _begin_forward(self) -> None:
        """Publish the weights when a forward pass begins."""
        around = ddp.active()
        if around is not None and around is not self._given_model:  # made after the optimizer was wrapped
            self.algorithm.take_ddp(ddp.found_in(around, self.algorithm.learners.size), self._trial.is_uneven)
            self._given_model = around
        self._has_seen_training = True
        self._has_other_weights = False
        self._passes += 1
        self.publish()

    def publish(self) -> None:
        """Let partners read the weights from now on. Only the first call in a step has an effect.

        The model's forward pass does it. A script that calls only parts of the model can do it itself, so that the
        exchange is not left to `step()`.
        """
        if not self._shares_parameters():
            self._begin_step()

    def _begin_all(self) -> None:
        """Do what a forward pass does for all optimizers of the model, where it did not."""
        if len(_open) > 1:
            for optimizer in _optimizers_of(self.algorithm.model):
                optimizer.publish()
        self._begin_step()

    def _begin_step(self) -> None:
        """Publish the current weights. Only the first call in a step has an effect."""
        if self._start.is_agreed and not self._has_begun:
            self._has_begun = True
            self._joining.begin(self.algorithm.step)
            self.algorithm.begin_step()

    def _shares_parameters(self) -> bool:
        """Return whether another optimizer exchanges some of these parameters too, and may mix them before `step`.

        Copies that were made in the forward pass would then be outdated: averaging them would undo the other average.
        """
        if len(_open) == 1:
            return False
        ids = {id(p) for p in self.algorithm.parameters.parameters}
        return any(id(p) in ids for p in _exchanged(but=self))

    def _agree(self) -> bool:
        """Before the first step, and after `load_state_dict`: agree with the others on the state to start from.

        All optimizers of the model do it at once, because a learner without batches does not know whose step is next.
        Returns whether this learner has kept its weights.
        """
        if self._start.is_agreed:
            return True
        optimizers = _optimizers_of(self.algorithm.model)
        return all([optimizer._agree_alone() for optimizer in optimizers if not optimizer._start.is_agreed])

    def _agree_alone(self) -> bool:
        self._has_begun = False
        # The first call may be in an evaluation under inference mode. Tensors made there cannot be trained
        with torch.inference_mode(False):
            keeps_weights = self._take_new_parameters()  # a loaded state may concern them, too
            keeps_weights = self._start.agree() and keeps_weights
            if self.algorithm.masters.of:  # a loaded state may have replaced the copies
                self.algorithm.take_new_parameters()
                self._compare()
        for optimizer in _optimizers_of(self.algorithm.model):
            optimizer._start.has_begun = True
        return keeps_weights

    def _unscale_gradients(self) -> bool:
        """Undo GradScaler's scaling, which it leaves to the optimizer; return whether the gradients are finite."""
        found_inf, scale = (vars(self).get(name) for name in ("found_inf", "grad_scale"))
        if found_inf is not None and found_inf.item():
            return False
        if scale is not None:
            for p in self.algorithm.held_parameters():
                if p.grad is not None:
                    p.grad.div_(scale.to(p.grad.device))
        return True

    def _compare(self) -> None:
        exchange = self.algorithm.exchange
        is_tried = self._trial is not trial.NO_TRIAL  # at other rates than it publishes
        if isinstance(exchange, PartnerExchange) and not exchange.compressed and not is_tried:
            exchange.comparison = Comparison(self.algorithm.optimizer)

    # The mean of the learners

    @contextmanager
    def averaged(self, *others: nn.Module) -> Iterator[None]:
        """Inside the block the model holds the mean of all learners' weights and BatchNorm statistics. Collective.

        others: further modules to average, such as a moving average of the weights. Changes that the block makes to
        weights and buffers are undone.
        """
        self._refresh()
        algorithm = self.algorithm
        exchanged = {id(p) for p in _exchanged()}  # also those that have been frozen since
        trained = [p for p in algorithm.model.parameters() if p.requires_grad or id(p) in exchanged]
        weights = [*trained, *algorithm.parameters.parameters, *(p for module in others for p in module.parameters())]
        distinct = list({id(p): p for p in weights if p.is_floating_point()}.values())
        with ExitStack() as until_done:
            until_done.callback(self._refresh)
            with algorithm.learners.inside("averaged()"):
                if not self._is_closed:
                    self._agree()
                    algorithm.settle()
                for optimizer in {self, *_optimizers_of(algorithm.model)}:
                    until_done.enter_context(schedule_free.evaluating(optimizer.optimizer))
                distinct += moving_averages(algorithm.model, others, trained, algorithm.learners)
                mean = averaging.averaged(distinct, [algorithm.model, *others], algorithm.learners)
                until_done.enter_context(mean)
            # The mean must not be published, and torch.jit.script accepts no hooks
            hooked = [optimizer for optimizer in _optimizers_of(algorithm.model) if optimizer._forward_hook.is_added]
            for optimizer in hooked:
                optimizer._forward_hook.remove()
            try:
                yield
            finally:
                for optimizer in hooked:
                    if not optimizer._is_closed:
                        optimizer._forward_hook.add()

    def close(self) -> None:
        """Leave the exchange; the model keeps this learner's weights. Called at exit, if not before. Collective."""
        if not self._is_closed:
            self._leave()
            note_closed(learnt(self.algorithm.model))
            if not _optimizers_of(self.algorithm.model):
                ddp.synchronize(self._given_model)

    def _warn_if_unused(self) -> None:
        if self._has_seen_training and self._steps == 0:
            log.warning("DecentralizedOptimizer.step() was never called: nothing has been averaged")

    @property
    def _group(self) -> Group:
        return self.algorithm.learners.group

    def _leave(self) -> None:
        self._is_closed = True
        self._warn_if_unused()
        atexit.unregister(self._close_at_exit)  # or the reference would keep the model alive until exit
        _open.discard(self)
        self._forward_hook.remove()
        if not self._group.has_ended:  # by hvd.shutdown() or dist.destroy_process_group()
            with self.algorithm.learners.inside("close()"):
                self.algorithm.close()
                self._joining.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("the optimizer is closed")

    def _close_at_exit(self) -> None:
        if self._group.has_ended or not self._group.uses_mpi:  # only MPI needs an end in common
            self._warn_if_unused()
            return
        exchange = self.algorithm.exchange
        exchange.learners = exchange.learners.patient()  # another learner may still evaluate or save
        try:
            self._leave()
        except Exception as error:  # Python would only print it, and the job would hang in MPI_Finalize
            abort(f"{type(error).__name__} at exit: {error}")

    def state_dict(self) -> dict[str, Any]:
        """Return the wrapped optimizer's state, in PyTorch's format: a plain optimizer can load it too.

        The key "decentralized" adds this learner's weights and the step of the topology. To resume exactly, save the
        state on every learner, and load on each its own.
        """
        self._refresh()
        return self._start.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state saved by this class or by a plain optimizer. Raises RuntimeError after `close`.

        If every learner loads its own state, all resume exactly. If all load the same one, or rank 0 alone loads one
        before the first step, all resume from rank 0's. Any other combination raises ValueError at the next step.
        """
        self._check_open()
        self._refresh()
        self._start.load_state_dict(state_dict)


def _optimizers_of(model: nn.Module) -> list[DecentralizedOptimizer]:
    """Return the open optimizers whose models have parameters in common with this one, in the same order everywhere."""
    ids = {id(p) for p in model.parameters()}
    matches = [optimizer for optimizer in _open if any(id(p) in ids for p in optimizer.algorithm.model.parameters())]
    return sorted(matches, key=lambda optimizer: optimizer._number)


def _nothing() -> None:
    """Stands for `Shards.refresh` where a learner has a whole model."""


def _attend() -> None:
    """Answer learners without batches, of which each waits for news of one optimizer only."""
    for optimizer in _open:
        optimizer._joining.attend()


def _exchanged(but: DecentralizedOptimizer | None = None) -> Iterator[Tensor]:
    """Yield the parameters that the open optimizers exchange, without those of `but`."""
    for optimizer in _open:
        if optimizer is not but:
            yield from optimizer.algorithm.exchanged()


def _algorithm(name: str | None) -> type[Decentralized] | None:
    """Return the algorithm that the environment asks for; None for the one that the script does."""
    if name not in (None, "", "ssgd", "dpsgd"):
        raise ValueError(f"{ALGO} is {name!r}: ssgd averages gradients, dpsgd does what the script says")
    return GradientAveraging if name == "ssgd" else None


def _topology(chosen: str | topology.Topology, learners: Learners, seed: int) -> topology.Topology:
    if isinstance(chosen, topology.Topology):
        return chosen
    return topology.create(chosen, learners.size, seed, learners.node_of)
