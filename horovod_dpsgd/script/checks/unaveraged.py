"""Find parameters that no optimizer exchanges, and buffers that `averaged()` leaves different between learners."""

from collections.abc import Callable, Iterable

from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.parameters import running_statistics
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.masters import is_narrow
from horovod_dpsgd.pytorch.state import non_persistent_buffers
from horovod_dpsgd.script.state.frozen_weights import is_plain
from horovod_dpsgd.script.warnings import listed, log


class UnaveragedCheck:
    """Warns once about each tensor that is not averaged.

    Args:
        exchanged: Returns the parameters of all optimizers.
    """

    def __init__(self, algorithm: Adaptable, exchanged: Callable[[], Iterable[Tensor]]) -> None:
        self._algorithm = algorithm
        self._exchanged = exchanged
        self._reported: set[str] = set()

    def find_unexchanged(self) -> None:
        """Warn of parameters that have gradients, but that no optimizer exchanges."""
        model = self._algorithm.model
        held = {id(p): p for p in self._exchanged()}
        ids = {id(p) for p in model.parameters()}
        copied = {p.shape for p in held.values() if id(p) not in ids}  # by an optimizer of copies (Apex's O2)
        known = held.keys() | ddp.ignored(model) | rank_local.of_horovod(model)
        replica = self._algorithm.replica
        if replica.size > 1 and replica.counterparts.size == 1:  # its ranks average the others' gradients
            known |= ids - rank_local.unclaimed(model)
        unheld = {
            name: p
            for name, p in model.named_parameters()
            if p.grad is not None and id(p) not in known and not (is_narrow(p) and p.shape in copied)
        }
        local = rank_local.of_rank(model)
        own = [name for name, p in unheld.items() if id(p) in local]
        shared = [name for name in unheld if name not in own]
        if own:
            log.warning(
                "no DecentralizedOptimizer holds %s: each rank keeps its own, which are not averaged. "
                "If all ranks should share them, wrap their optimizer too, or freeze them. Otherwise pass them as "
                "own_parameters",
                listed(own),
            )
        if shared:
            log.warning(
                "no DecentralizedOptimizer holds %s: learners do not exchange these parameters, so they can drift "
                "apart. But the ranks of one learner may share them, and averaged() gives their mean. To let each rank "
                "keep its own, pass them as own_parameters",
                listed(shared),
            )
        self._find_late_optimizers()

    def _find_late_optimizers(self) -> None:
        model = self._algorithm.model
        late = rank_local.with_late_optimizer(model)
        if late and self._algorithm.learners.rank == 0:
            log.warning(
                "DecentralizedOptimizer() gave all ranks rank 0's %s, because no optimizer held these parameters yet. "
                "To keep each rank's own values, pass them as own_parameters",
                listed([name for name, p in model.named_parameters() if id(p) in late]),
            )

    def compare_buffers(self) -> None:
        """Inside `averaged()`, warn of the saved tensors that still differ between learners. Collective.

        Counters and the vectors of spectral normalization differ by design, and so does what DDP was told to ignore.
        """
        model = self._algorithm.model
        learners = self._algorithm.learners
        expected = ddp.ignored(model) | set(map(id, [*running_statistics(model), *non_persistent_buffers(model)]))
        named = [*model.named_buffers(), *((k, p) for k, p in model.named_parameters() if not p.is_floating_point())]
        checked = {k: t for k, t in named if id(t) not in expected and t.numel() > 1 and not k.endswith(("_u", "_v"))}
        first, *others = learners.fixed_group.gather({k: fingerprint(t) for k, t in checked.items() if is_plain(t)})
        names = [k for k in first if k not in self._reported and any(other.get(k) != first[k] for other in others)]
        if names and learners.rank == 0:
            self._reported.update(names)
            log.warning(
                "averaged() does not average %s, which differ between ranks: each rank keeps its own. If their mean "
                "is meaningful, pass them to averaged()",
                listed(names),
            )
