"""Let an algorithm adapt to a user's script, which may add parameters to its optimizer or load a state into it."""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.base import Algorithm, Settings, broadcast_parameters
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters, checksum
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.masters import SEARCH_STEPS, Masters, is_narrow
from horovod_dpsgd.pytorch.tensors import is_wrapper


class Adaptable(Algorithm):
    """An algorithm that adapts to what a script does to its optimizer, when `script.step.participant` asks it to.

    Attributes:
        update: Calls `optimizer.step()`. The optimizer wrapper replaces it to pass the script's arguments.
        on_change_between_steps: Called when an asynchronous algorithm has changed the weights outside a step.
        masters: The float32 copies that the optimizer keeps of 16-bit parameters.
        aliases: The trained parameters that are not in `parameters`, because others there hold their memory.
        replica: The ranks of this learner, and the optimizer that the script has wrapped.
    """

    replica: Replica
    aliases: Sequence[torch.Tensor] = ()

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, settings: Settings
    ) -> None:
        self.masters = Masters(optimizer)
        self.update: Callable[[], Any] = lambda: optimizer.step()  # schedulers replace `step`
        self.on_change_between_steps: Callable[[], None] = lambda: None
        super().__init__(optimizer, model, learners, settings)
        self._searched_from = 0  # the step from which master weights are looked for
        # Parameters whose values were broadcast, by id. Weak references would make torch.utils.swap_tensors fail
        self._broadcast = {id(p): p for p in self.named_weights().values()}

    @abstractmethod
    def end_step(self, update: bool = True) -> None:
        """Average, then update.

        Args:
            update: False if this learner has no gradient.
        """

    @abstractmethod
    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool = True) -> None:
        """Work with the script's DistributedDataParallel.

        Args:
            models: The script's DDP modules, around the model or parts of it.
            is_uneven: Whether learners may have unequal numbers of batches.
        """

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap the closure of `optimizer.step(closure)`. That step updates the weights before `end_step`."""
        return closure

    def rescaled(self, closure: Callable[[], Any] | None = None) -> AbstractContextManager[Any]:
        """Apply `rescale_updates` to the optimizer's step in the block. Yields the closure to pass to that step."""
        return nullcontext(closure)

    def clip_gradients(self) -> None:
        if self.settings.clip_norm is not None:
            self.replica.clip_gradients(self.parameters.parameters, self.clip_factor * self.settings.clip_norm)

    def keep_restored_weights(self) -> bool:
        """Skip this step's average and return True if the script changed the weights after they were published."""
        return False

    def go_on(self, step: int) -> None:
        """Restart at `step`, with the current weights and state. Collective."""
        self.step = step

    def _close_exchange(self) -> None:
        """Release what depends on `parameters`. Collective."""

    def _open_exchange(self) -> None:
        """Make what depends on `parameters`. Collective."""

    def _trained(self) -> list[torch.Tensor]:
        """Return the parameters that the optimizer updates. A script may freeze them between backward and `step()`."""
        return [p for p in self.held_parameters() if p.requires_grad or p.grad is not None]

    def exchanged(self) -> Iterator[torch.Tensor]:
        """Yield the parameters that are exchanged, either directly or through their master weights."""
        yield from self.parameters.parameters
        yield from self.aliases
        yield from (p for p, _ in self.masters.of.values())

    def find_parameters(self, before: Iterable[torch.Tensor] = ()) -> FlatParameters:
        """As in `Algorithm`, but with the optimizer's master copies in place of 16-bit parameters that have some.

        If all of the optimizer's parameters are frozen, as between the phases of a GAN, all count as trainable.
        """
        if not (before or any(p.requires_grad for p in self.held_parameters())):
            before = [p for p in self.held_parameters() if p.is_floating_point() and not is_wrapper(p)]
        known = {id(p) for p in before}
        with_known_masters = [p for p, copy in self.masters.of.values() if id(copy) in known]
        flat = super().find_parameters([*before, *with_known_masters])
        self.masters.update(flat.parameters)
        copies = {id(p): copy for p, copy in self.masters.of.values()}
        if not copies:
            return flat
        return FlatParameters(self.model, [copies.get(id(p), p) for p in flat.parameters])

    def has_new_parameters(self) -> bool:
        """Return whether the optimizer has trainable parameters that are not exchanged yet: unfrozen or added ones."""
        exchanged = {id(p) for p in self.exchanged()}
        others = set(map(id, self._trained())) - exchanged
        return bool(others and others - ddp.ignored(self.model))

    def may_have_made_masters(self) -> bool:
        """Return whether to look for master weights at this step, which all learners then do."""
        is_recent = 0 < self.step - self._searched_from <= SEARCH_STEPS
        return is_recent and not is_of_pytorch(self.optimizer) and any(map(is_narrow, self.parameters.parameters))

    def take_masters(self) -> bool:
        """Exchange master copies that the optimizer has made. Collective. Returns whether all learners have some."""
        trained = self._trained()
        _, found = self.masters.find(trained)
        has_new = all(self.learners.fixed_group.gather(len(found) > len(self.masters.of)))
        if has_new:
            self.masters.update(trained)  # now: closing an asynchronous exchange changes the weights
            self.take_new_parameters()
        return has_new

    def take_new_parameters(self) -> bool:
        """Exchange the new parameters too. Collective.

        Unfrozen parameters keep their values; parameters that did not exist before get rank 0's. Returns whether this
        learner already had these values. If not, its current gradients were computed at different weights.
        """
        self._close_exchange()
        # Those that were frozen since stay, because they differ between learners
        self.parameters = self.find_parameters([*self.parameters.parameters, *self.aliases, *self._trained()])
        # A master copy has its values from its parameter, so it needs no broadcast if that has had one.
        self._broadcast.update({id(copy): copy for p, copy in self.masters.of.values() if id(p) in self._broadcast})
        created = {name: p for name, p in self.parameters.named().items() if id(p) not in self._broadcast}
        before = checksum(created.values())
        broadcast_parameters(created, self.learners)
        self._broadcast.update({id(p): p for p in created.values()})

        # Forget the parameters that the script has replaced, so that they can be freed.
        alive = map(id, (*self.model.parameters(), *self.held_parameters(), *self.exchanged()))
        self._broadcast = {key: self._broadcast[key] for key in alive if key in self._broadcast}
        self._searched_from = self.step
        self._open_exchange()
        return checksum(created.values()) == before

    def own_state(self) -> dict[str, Any]:
        """Return the state of the algorithm itself, without the model's and the optimizer's."""
        return {}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Load the result of `own_state`. `state` may have other keys too."""


def is_of_pytorch(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer's update rule is known: it is from `torch.optim`, or is this library's LAMB."""
    modules = (type(member).__module__ for member in members_of(optimizer))
    return all(module.startswith(("torch.optim.", "horovod_dpsgd.lamb")) for module in modules)
