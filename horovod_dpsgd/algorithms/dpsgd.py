"""DPSGD, decentralized parallel SGD (eq. 2 of the paper; Lian et al. 2017, Algorithm 1).

    w_j(t+1) = sum_k T_t[j,k] w_k(t) - alpha grad L_j(w_j(t))

The gradient is taken at the learner's own old weights and applied to the mixed weights, so the exchange of weights can
overlap with the computation of the gradient. With `mix_after_update` the exchange has to wait for the update:

    w_j(t+1) = sum_k T_t[j,k] (w_k(t) - alpha grad L_k(w_k(t)))

A run in which one learner has trained alone continues in the second form (see `trained_alone`).
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from horovod_dpsgd import gossip
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.algorithms.moments import MixedMoments
from horovod_dpsgd.algorithms.outer import OuterUpdate
from horovod_dpsgd.algorithms.traffic.link_fit import SlowLinkHint
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters


class DPSGD(Decentralized):
    """DPSGD around any PyTorch optimizer whose `step` needs no closure.

    The optimizer's update, computed from grad L_j(w_j(t)) and its own state, is applied to the mixed weights w_s,j(t).
    Weight decay and the norms of LAMB therefore use w_s,j(t). Optimizer state (unless `settings.mix_moments`) and
    BatchNorm statistics stay local. Clipping applies to the local gradient.

    The parameters keep their memory; partners read copies of them.
    """

    name = "dpsgd"
    exchange: gossip.Exchange

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        learners: Learners,
        settings: Settings,
        replica: Replica | None = None,
    ) -> None:
        super().__init__(optimizer, model, learners, settings, replica)
        self.moments = MixedMoments(optimizer, self._exchange_of) if settings.mix_moments else None
        self.outer = OuterUpdate(settings.outer, self.parameters) if settings.outer else None

    def _connect(self, settings: Settings) -> None:
        super()._connect(settings)
        self._link_hint: SlowLinkHint | None = None
        if SlowLinkHint.can_help(self.exchange, settings):
            self._link_hint = SlowLinkHint(self.counterparts, shares_link=self.replica.size > 1)

    def _disconnect(self) -> None:
        super()._disconnect()
        if self._link_hint:
            self._link_hint.close()

    def make_exchange(self) -> gossip.Exchange:
        settings = self.settings
        codec = self.make_codec() if settings.compressed else False
        publishes_early = settings.ahead and not self.mixes_after_update and self.replica.size == 1
        return gossip.create(self.counterparts, self.part, self.topology, codec, publishes_early, settings.mixing_delay)

    def _exchange_of(self, moments: FlatParameters) -> gossip.Exchange:
        """Return an exchange for the optimizer's moments, with the same partners as the weights."""
        return gossip.create(self.counterparts, moments, self.topology, bool(self.settings.compressed))

    def _exchanges(self) -> list[gossip.Exchange]:
        if self.moments:
            return [self.exchange, self.moments.exchange]
        return [self.exchange]

    # A step

    def begin_step(self) -> None:
        """Start to send the weights, which then travel during forward and backward.

        If the exchange publishes early, the last `end_step` has done that already, and only the first step sends here.
        """
        if not self.mixes_after_update:
            self._publish()  # w_j(t)

    def end_step(self, update: bool = True) -> None:
        """Mix the weights with the partners', and apply the optimizer's update.

        Args:
            update: Whether to apply the update. If not, as after an overflow, the weights are only mixed.
        """
        update = self.replica.agree_on_update(update)
        self.has_updated = update
        if update:
            self.clip_gradients()

        if self.mixes_after_update:
            self._update(update)  # w_j(t) - alpha grad L_j(w_j(t))
            self._publish()
            self._mix()  # sum_k T_t[j,k] (w_k(t) - alpha grad L_k(w_k(t)))
        else:
            self._mix()  # sum_k T_t[j,k] w_k(t)
            self._update(update)  # - alpha grad L_j(w_j(t))
        if self.outer and self.topology.exchange(self.step) is not None:
            self.outer.step()

        self.step += 1
        self._count_step_alone()
        self.compare_gradients()
        if self._link_hint:
            self._link_hint.end_step(self.exchange, self.settings.compression_ratio, not self.mixes_after_update)
        if self.exchange.publishes_early:  # the transfer then overlaps with loading the next batch too
            self.exchange.publish()  # w_j(t+1)

    def _publish(self) -> None:
        self.replica.read()
        self.exchange.publish()
        if self.moments:
            self.moments.publish()

    def _mix(self) -> None:
        if self.moments:
            self.moments.mix()
        self.replica.read()
        if self.settings.ahead:
            # The training loop never changes published weights. Comparing them would synchronize with the GPU
            self.exchange.is_unchanged = True
        if self.exchange.mix():
            self.replica.write_back()  # each rank of this learner has mixed only its own part of the weights
        self.exposed_seconds = sum(exchange.exposed_seconds for exchange in self._exchanges())

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        own = sum(exchange.bytes_sent(step, between_nodes) for exchange in self._exchanges())
        return own + self.replica.bytes_sent(self.exchange.is_due(step), between_nodes)

    # What a script may do to a step

    def keep_restored_weights(self) -> bool:
        self.replica.read()
        return self.exchange.keep_changed_weights()

    def keep_loaded_weights(self, loaded: list[torch.Tensor], are_published: bool) -> None:
        """Before a step that ends a round: keep weights that the script has loaded during the round.

        Args:
            loaded: The parameters that the script has overwritten.
            are_published: Whether a delayed exchange has already published the old weights. Its average is then
                skipped.
        """
        if self.outer:
            self.outer.loaded = loaded
        if are_published and self.exchange.is_due(self.step):
            self.exchange.keeps_weights = True

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        self.exchange.is_unchanged = False  # the update comes first, and is added to the average
        return super().closure(closure)

    def postpone_average(self, update: bool) -> None:
        """Finish an `end_step` whose wait for the partners was aborted. The next one takes this step's average."""
        self.exchange.postpone()
        self._update(update and not self.mixes_after_update)

    def take_new_parameters(self) -> bool:
        keeps_weights = super().take_new_parameters()
        if self.outer:
            self.outer.set_parameters(self.parameters)
        return keeps_weights

    def replace_exchange(self, settings: Settings, replica: Replica | None = None) -> None:
        self.exchange.settle()
        self.exchange.postpone()  # closing would send one more message, which may be far too large for the link
        super().replace_exchange(settings, replica)

    # Saving and resuming

    def _settle_exchanges(self) -> None:
        for exchange in self._exchanges():
            exchange.settle()

    def _restart_exchanges(self) -> None:
        for exchange in self._exchanges():
            exchange.restart(self.step)
        if self.outer:
            self.outer.restart(self.parameters)

    def own_state(self) -> dict[str, Any]:
        exchange_state = self.exchange.codec.state_dict()
        in_flight = self.exchange.in_flight()
        if in_flight is not None:
            exchange_state["published"] = in_flight.detach().to("cpu", copy=True)

        state = super().own_state()
        if self.replica.state_key:  # each rank of this learner exchanges another part of the weights
            state[self.replica.state_key] = exchange_state
        else:
            state.update(exchange_state)
        if self.outer:
            state["outer"] = self.outer.state_dict()
        return state

    def load_own_state(self, state: dict[str, Any]) -> None:
        super().load_own_state(state)
        if self.mixes_after_update:
            self.exchange.publishes_early = False

        exchange_state = state
        if self.replica.state_key:
            exchange_state = state.get(self.replica.state_key, {})
        codec = self.exchange.codec
        codec.load_state_dict(exchange_state)
        published = exchange_state.get("published")
        if published is not None and codec.wrote(exchange_state) and published.shape == (codec.numel,):
            self.exchange.publish(published)
        if self.outer and "outer" in state:  # it was saved with an outer optimizer
            self.outer.load_state_dict(state["outer"])

    def close(self) -> None:
        super().close()
        if self.moments:
            self.moments.exchange.close()
