"""Let k ranks with equal weights form one learner (`ranks_per_learner`): eq. 2, with the union of their batches.

    g_j = the mean of the gradients of learner j's ranks          an all-reduce inside the learner
    w_j = sum_l T_t[j,l] w_l                                      each rank mixes 1/k of it, then all gather the rest
    w_j = w_j - alpha g_j                                         on every rank, with whole tensors

So a learner sends one model per step, and all its ranks hold the same weights and optimizer state. For everything but
the exchange, such as the mean of the weights and checkpoints, each rank counts as a learner of its own.

Gathering the averaged parts does not overlap with the computation, and `averaged()` goes through host memory.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.learner.learner_gradients import LearnerGradients, Phase
from horovod_dpsgd.algorithms.learner.replica import Replica, State
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.gossip.blocks import has_strides
from horovod_dpsgd.gossip.buckets import RowGathering, in_buckets
from horovod_dpsgd.job.elastic.shared_memory import SharedMemoryGroup
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters
from horovod_dpsgd.pytorch import process_groups, timeline
from horovod_dpsgd.pytorch.optimizers import parameters_of

PIECES_PER_ROW = 16  # at least, if rows are spread. Up to compression=128 a rank's message then holds a whole piece

_gradients: dict[object, LearnerGradients] = {}  # all optimizers of a learner share one


class Replicated(Replica):
    """A learner whose ranks all hold the whole model, as under DDP. Each of them exchanges one row of the weights.

    Args:
        optimizer: This rank's optimizer.
        model: This rank's model.
        learners: All ranks of the job.
        members: The ranks of each learner.

    Attributes:
        gradients: Averages the gradients among this learner's ranks.
        updated_by: The rank of this learner that has broadcast its update to ranks without batches, or None.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, members: list[list[int]]
    ) -> None:
        super().__init__(optimizer, model, learners)
        (own_ranks,) = (ranks for ranks in members if learners.rank in ranks)
        self.rank = own_ranks.index(learners.rank)
        self.size = len(own_ranks)
        self.topology_suffix = f" of {self.size} ranks each"
        self.state_key = f"share {self.rank} of {self.size}"
        self.counterparts = learners.counterparts([ranks[self.rank] for ranks in members])
        self.updated_by: int | None = None
        self._root: int | None = None  # the rank that broadcasts this step's update, if the ranks' updates differ

        fixed = learners.fixed_group
        self._is_elastic = fixed is not learners  # DDP's group is then the learner, and no rank calls `join()`
        self.gradients = gradients_of_learner(learners, members, parameters_of(optimizer)[0].device)
        self.gradients.add(optimizer, model)
        if not self._is_elastic:
            self.gradients.rounds.restart(self.gradients.ranks)

    # The weights

    def own_part(self, parameters: FlatParameters, is_spread: bool = False) -> tuple[FlatParameters, list[Tensor]]:
        """Cut the weights into an equal row for each rank. The part consists of views of this rank's row.

        A row is one stretch of the weights, or is spread over the whole model. In the second case the small tensors,
        which are averaged more often, get the bytes of all ranks, although each rank's message has a fixed size.
        """
        self._parameters = parameters
        alignment = ALIGNMENT // parameters.dtype.itemsize  # in elements
        row_length = math.ceil(parameters.numel / (self.size * alignment)) * alignment
        cut = _deal_into_rows if is_spread else _cut_into_rows
        self._cuts = cut(parameters, self.size, row_length)
        self._find_memory()

        self._pieces: list[Tensor] = self._rows[self.rank]
        origins = [parameters.parameters[index] for index, _ in self._cuts[self.rank]]
        if not self._pieces:  # a tiny model may leave nothing for this rank
            self._pieces = [torch.zeros(row_length, dtype=parameters.dtype, device=parameters.device)]
            origins = parameters.parameters[:1]
        return FlatParameters(nn.Module(), self._pieces), origins

    def _find_memory(self) -> None:
        """Make each rank's row from views of the parameters' current memory."""
        self._dense = []
        for p, strides in zip(self._parameters.parameters, self._parameters.strides, strict=True):
            if has_strides(p, strides):
                self._dense.append(p.detach())
            else:  # it has gaps, or the script has changed its memory format
                self._dense.append(p.new_empty_strided(p.shape, strides).copy_(p.detach()))
        flat = [dense.as_strided((dense.numel(),), (1,)) for dense in self._dense]
        self._rows = [[flat[index][part] for index, part in cuts] for cuts in self._cuts]
        whole = self._parameters
        limit = self.gradients.bucket_elements(whole.nbytes, whole.dtype)
        self._gathering = RowGathering(self._rows, limit, whole.dtype, self.gradients.group)

    def _moved(self) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter whose memory the rows do not view, with the tensor that they view instead."""
        pairs = zip(self._parameters.parameters, self._dense, strict=True)
        return [(p, dense) for p, dense in pairs if p.data_ptr() != dense.data_ptr()]

    def read(self) -> None:
        if self._moved():
            self._find_memory()
            for piece, view in zip(self._pieces, self._rows[self.rank], strict=False):
                piece.data = view

    def write_back(self) -> None:
        """Give the model every rank's row. Call `read` before the row is changed."""
        with timeline.section("waiting_for_partners"):
            self._gathering.run(self.gradients.wait)
        for p, copy in self._moved():
            p.detach().copy_(copy)

    @timeline.section("waiting_for_partners")
    def _broadcast(self, root: int) -> None:
        """Overwrite all weights with those of one of this learner's ranks."""
        whole = self._parameters
        group = self.gradients.group
        limit = self.gradients.bucket_elements(whole.nbytes, whole.dtype)
        with group.in_sequence(self.gradients.wait) as finish:
            for flat in in_buckets(whole.parameters, limit, whole.dtype, group.device):
                finish(group.broadcast(flat, root))

    def bytes_sent(self, has_exchanged: bool, between_nodes: bool) -> int:
        """Return the bytes of a ring all-reduce of the gradients, plus half as many to gather exchanged weights."""
        all_reduce = self.gradients.ranks.ring_all_reduce_bytes(self._parameters.nbytes, between_nodes)
        all_gather = all_reduce // 2 if has_exchanged else 0
        return all_reduce + all_gather

    # The gradients and the update

    def take_ddp(self, models: Sequence[DistributedDataParallel]) -> None:
        if self._is_elastic:
            self.gradients.skip_ddp_parameters(models)
        else:
            self.gradients.restrict_ddp(models)

    def no_sync(self) -> AbstractContextManager[None]:
        return self.gradients.paused()

    def set_passes_per_step(self, passes: int) -> None:
        self.gradients.passes_per_step[self.optimizer] = passes

    def note_gradients_read(self) -> bool:
        return self.gradients.note_read(self.optimizer)

    def synchronize(self) -> None:
        if not self.gradients.is_paused:
            self.gradients.synchronize(Phase.SYNCHRONIZE, self.optimizer)

    def last_backward(self) -> AbstractContextManager[None]:
        return self.gradients.last_backward()

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that gives the learner's mean loss, so that its ranks take the same line search."""

        def mean() -> Any:
            loss = closure()
            if loss is None:
                return None
            loss = torch.as_tensor(loss).detach()
            if loss.numel() != 1:
                return loss
            return torch.full_like(loss, self.gradients.mean_loss(self.optimizer, float(loss)))

        return mean

    def begin_step(self) -> None:
        if not self._is_elastic:  # ranks without batches learn of the step, and take part in what follows
            self.gradients.synchronize(Phase.STEP, self.optimizer)

    def agree_on_update(self, update: bool) -> bool:
        """A learner skips its update if one of its ranks does, unless that rank has no batches left."""
        status = self.gradients.synchronize(Phase.UPDATE, self.optimizer, update)
        # Ranks that have had fewer batches may have stepped their schedulers less often.
        lrs_differ = status.lr != -status.minus_lr
        is_uneven = status.rank_with_batch >= 0 and (status.has_joined or lrs_differ)
        self._root = int(status.rank_with_batch) if is_uneven else None
        return update and not status.skips_update

    def after_update(self, rescaler: Any) -> None:
        if self._root is not None:
            self.copy_from(self._root, rescaler)
            self.updated_by = self._root

    def copy_from(self, root: int, rescaler: Any) -> None:
        """Take the weights and the rescaler's state of one of this learner's ranks."""
        self._broadcast(root)
        rescaler.load_state_dict(self.gradients.ranks.broadcast(rescaler.state_dict(), root))

    def close(self) -> None:
        self.gradients.remove(self.optimizer)

    def placement(self) -> State:
        return {} if self._is_elastic else {"learner": self.counterparts.rank}

    def check_placement(self, state: State) -> None:
        """The weights do not tell: unlike processors, or a layer's own updates, leave a learner's ranks unequal."""
        if self._is_elastic:
            return
        own = (self.counterparts.rank, state.get("learner"))
        distinct = set(self.learners.gather(own))  # one for each learner, if its ranks agree
        if len(distinct) > self.counterparts.size:
            raise ModelError("the ranks of a learner have loaded different weights: place ranks on hosts as before")


def gradients_of_learner(learners: Learners, members: list[list[int]], device: torch.device) -> LearnerGradients:
    """Return what averages gradients among the ranks of this learner. The first call is collective.

    Args:
        learners: All ranks of the job.
        members: The ranks of each learner.
    """
    (own_ranks,) = (ranks for ranks in members if learners.rank in ranks)
    fixed = learners.fixed_group
    key = (fixed.group, distributed.group.WORLD, len(own_ranks), device)
    if key not in _gradients:
        if fixed is not learners:  # an elastic job
            ranks = fixed.among(range(len(own_ranks)))
            _gradients[key] = LearnerGradients(ranks, SharedMemoryGroup(ranks), device, process_group=None)
        else:
            process_group = _process_group(learners, members)
            ranks = fixed.among(own_ranks)
            _gradients[key] = LearnerGradients(ranks, ranks.group, device, process_group)
    gradients = _gradients[key]
    gradients.ranks = replace(gradients.ranks, stall_timeout=fixed.stall_timeout)
    return gradients


def _cut_into_rows(parameters: FlatParameters, rows: int, row_length: int) -> list[list[tuple[int, slice]]]:
    """Return the pieces of each row: the index of a parameter, and a slice of its elements in memory order."""
    cuts: list[list[tuple[int, slice]]] = [[] for _ in range(rows)]
    for index, (p, offset) in enumerate(zip(parameters.parameters, parameters.offsets, strict=True)):
        first_row = offset // row_length
        end_row = math.ceil((offset + p.numel()) / row_length)
        for row in range(first_row, end_row):
            start = row * row_length - offset  # negative if the parameter begins inside this row
            cuts[row].append((index, slice(max(0, start), start + row_length)))
    return cuts


def _deal_into_rows(parameters: FlatParameters, rows: int, row_length: int) -> list[list[tuple[int, slice]]]:
    """Like `_cut_into_rows`, but each next piece goes to the row that is shortest so far.

    Only large parameters are cut, since each piece costs a GPU some launches in every step.
    """
    longest = math.ceil(row_length / PIECES_PER_ROW)
    cuts: list[list[tuple[int, slice]]] = [[] for _ in range(rows)]
    lengths = [0] * rows
    for index, p in enumerate(parameters.parameters):
        for start in range(0, p.numel(), longest):
            stop = min(start + longest, p.numel())
            row = lengths.index(min(lengths))
            cuts[row].append((index, slice(start, stop)))
            lengths[row] += stop - start
    return cuts


def _process_group(learners: Learners, members: list[list[int]]) -> Any:
    """Return this learner's subgroup of PyTorch's default group; None unless that has the job's ranks. Collective."""
    has_same_ranks = (
        distributed.is_initialized()
        and distributed.get_rank() == learners.rank
        and distributed.get_world_size() == learners.size
    )
    if not all(learners.gather(has_same_ranks)):
        return None
    own_group, _ = distributed.new_subgroups_by_enumeration(members, timeout=process_groups.default_timeout())
    return own_group
