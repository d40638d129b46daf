"""Keep the plan of a compressed exchange up to date with the gradients. `urgency` has the rule and its schedule."""

from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from horovod_dpsgd.algorithms.traffic.urgency import GradientSizes, Reports
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.job.learners import Learners

KEY = "gradient_sizes"


class Planner:
    """Plans for one rank's part of the weights. Creating, loading and closing it is collective.

    In each step that has an exchange, call `before_mixing` and then `after_update`. Call `measure` if it has gradients.

    Args:
        codec: That of the exchange.
        learners: The ranks that exchange this part.
        optimizer: Has the learning rates.
        parameters: For each tensor of the part, the parameter whose gradient stands for it.
    """

    def __init__(
        self,
        codec: ModuloCodec,
        learners: Learners,
        optimizer: Optimizer,
        parameters: Sequence[Tensor],
    ) -> None:
        self._codec = codec
        self._learners = learners
        self._optimizer = optimizer
        self._parameters = list(dict.fromkeys(parameters))  # several pieces may lie in one parameter
        places = {p: place for place, p in enumerate(self._parameters)}
        self._places = [places[p] for p in parameters]
        self._reports = Reports(learners)
        self.restart()

    def restart(self) -> None:
        """Plan as often as at the start of a run. The present plan holds until then. All learners must call it."""
        self._sizes = GradientSizes([p.numel() for p in self._parameters])
        self._urgencies: list[float] | None = None
        self._reports.restart()

    def measure(self) -> None:
        if self._sizes.is_measuring:
            self._sizes.measure([p.grad for p in self._parameters])

    def before_mixing(self) -> None:
        """Wait for the reports, if any are due. Like the wait for a partner, this may be aborted and repeated."""
        self._urgencies = self._reports.wait(self._sizes)

    def after_update(self, weights: list[Tensor]) -> None:
        """Change the plan, or send a report, if that is due."""
        if self._urgencies:
            self._codec.plan([self._urgencies[place] for place in self._places], weights)
        self._sizes.end_exchange(self._rates())
        self._reports.send(self._sizes)

    def _rates(self) -> Iterator[float | Tensor]:
        """Yield each parameter's learning rate, or 0 if the script has taken it out of the optimizer."""
        rate_of: dict[Tensor, float | Tensor] = {}
        for group in self._optimizer.param_groups:
            rate_of |= dict.fromkeys(group["params"], 1 if group.get("lr") is None else group["lr"])
        for p in self._parameters:
            yield rate_of.get(p, 0)

    def state_dict(self) -> dict[str, Any]:
        return {KEY: self._sizes.state_dict()}

    def fits_all(self, state: dict[str, Any]) -> bool:
        """Return whether all learners have loaded the same plan. Otherwise their messages would not match."""
        own = state.get("urgencies"), state.get(KEY, {}).get("exchanges"), "scales" in state
        return all(other == own for other in self._learners.gather(own))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`, among other keys, after a `restart`."""
        if KEY in state:
            self._sizes.load_state_dict(state[KEY])
            self._reports.send(self._sizes)

    def close(self) -> None:
        self._reports.close()
