"""The initial state of a `DecentralizedOptimizer`: rank 0's weights and state, or what each learner has loaded.

A script may load its checkpoint before or after it wraps the optimizer, and on all learners or, like scripts for
Horovod, on rank 0 alone. So the learners agree on the state again when the first step begins.
"""

import re
import secrets
from collections import deque
from collections.abc import Callable, Collection
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.base import copy_state, map_state
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.algorithms.moving import Followers, fingerprint
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.job.coded_mean import Coding
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import RUNNING_STATISTICS, checksum, running_statistics
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.state import by_number, load_unrounded
from horovod_dpsgd.pytorch.tensors import is_wrapper
from horovod_dpsgd.script.choice import Choice, Options
from horovod_dpsgd.script.state.data_positions import DataPositions
from horovod_dpsgd.script.state.frozen_weights import SavedWeights, fingerprint_functions
from horovod_dpsgd.script.state.progress import Progress
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.upgrade import DECENTRALIZED


class _Closed(NamedTuple):
    """A tensor when the optimizer of its model was closed. PyTorch's count of writes would miss those to p.data."""

    checksum: int
    was_kept: bool  # by each rank for itself


# By module and id: a weak reference to a tensor would make torch.utils.swap_tensors fail
_closed: WeakKeyDictionary[nn.Module, dict[int, _Closed]] = WeakKeyDictionary()


def learnt(model: nn.Module) -> list[Tensor]:
    """Return the tensors that may differ between learners: weights, BatchNorm statistics and moving averages."""
    weights = (p for p in model.parameters() if p.is_floating_point() and not is_wrapper(p))
    own = ddp.ignored(model)
    return [t for t in (*weights, *running_statistics(model), *Followers(model, [model]).buffers) if id(t) not in own]


def start_from_mean(model: nn.Module, learners: Learners) -> bool:
    """Average the tensors that a closed optimizer has trained, unless a learner has changed them since. Collective.

    Returns whether there were any such tensors. `close()` has averaged them already, unless its job had ended.
    """
    closed = {key: value for module in model.modules() for key, value in _closed.pop(module, {}).items()}
    own = rank_local.kept(model) & {key for key, each in closed.items() if each.was_kept}
    tensors = [t for t in learnt(model) if id(t) not in own]
    unchanged = learners.gather([id(t) in closed and closed[id(t)].checksum == checksum([t]) for t in tensors])
    if len(set(map(len, unchanged))) > 1:
        return False  # their models differ, which is an error later
    intact = [t for t, everywhere in zip(tensors, map(all, zip(*unchanged, strict=True)), strict=True) if everywhere]
    average_differing(model, intact, learners)
    return bool(intact)


def average_differing(model: nn.Module, tensors: list[Tensor], learners: Learners, is_coded: Coding = False) -> None:
    """Give those of the model's `tensors` that differ between learners their mean. The others stay equal. Collective.

    Args:
        is_coded: See `averaging.average_`.
    """
    differ = Followers(model, [model]).to_average(tensors, learners)
    statistics = {id(b) for b in running_statistics(model)}
    averaging.average_([t for t in differ if id(t) not in statistics], learners, is_coded=is_coded)
    averaging.average_([t for t in differ if id(t) in statistics], learners, torch.float64)


def note_closed(model: nn.Module) -> None:
    """Remember that the optimizer of this model was closed, for `start_from_mean`."""
    kept = rank_local.kept(model)
    closed = {id(t): _Closed(checksum([t]), was_kept=id(t) in kept) for t in learnt(model)}
    for module in model.modules():
        own = map(id, (*module.parameters(recurse=False), *module.buffers(recurse=False)))
        _closed[module] = {key: closed[key] for key in own if key in closed}


class LearnerName(NamedTuple):
    """The parts of `Loaded.name`, which a state holds as "saved_by". A job's learners differ only in their rank."""

    rank: int
    size: int
    topology: str

    @classmethod
    def parse(cls, name: str | None) -> LearnerName | None:
        """Return None for a state that names no learner."""
        match = re.fullmatch(r"learner (\d+) of (\d+), topology (.*)", name or "")
        return cls(int(match[1]), int(match[2]), match[3]) if match else None

    def __str__(self) -> str:
        return f"learner {self.rank} of {self.size}, topology {self.topology}"


class Loaded(NamedTuple):
    """What a learner has loaded, for the agreement on the initial state.

    Attributes:
        name: Identifies the learner and its topology.
        loaded: Whether it has loaded a state.
        saved_by, step: The name of the learner that saved this state, and its step; None in a plain optimizer's state.
        weights: The checksum of its weights.
        weights_may_differ: Whether training has begun.
        options: Those with which to continue from this state.
    """

    name: str
    loaded: bool = False
    saved_by: str | None = None
    step: int | None = None
    weights: int = 0
    weights_may_differ: bool = False
    progress: dict[str, Any] | None = None
    options: Options | None = None


class StateSync:
    """The state dict of a `DecentralizedOptimizer`, and the agreement on the initial state.

    Args:
        weights_may_differ: Whether the training of the model has begun, maybe by another optimizer.
        choice: The optimizer's options.
    """

    def __init__(self, algorithm: Adaptable, weights_may_differ: bool, choice: Choice, merged: Collection[str]) -> None:
        self._choice = choice
        self.algorithm = algorithm
        self.weights_may_differ = weights_may_differ
        self.is_reached = False
        self.saved_weights = SavedWeights(algorithm, merged)
        learners = algorithm.learners
        self.progress = Progress(choice.job.size)
        self.positions = DataPositions(algorithm.replica.counterparts, algorithm.asynchronous)
        self._is_elastic = learners.fixed_group is not learners  # there any learner resumes from the state of any other
        self._loaded = Loaded(str(self._current_name()))

    def _current_name(self) -> LearnerName:
        algorithm = self.algorithm
        topology = algorithm.topology
        mixing = f"{algorithm.topology_name}, seed {topology.seed}" if topology else "none (ssgd), seed 0"
        return LearnerName(algorithm.learners.fixed_group.rank, algorithm.learners.size, mixing)

    def saver_of(self, own_state: dict[str, Any]) -> str | None:
        """Return the name that the learner who has saved a state has in this job, once that has taken its options."""
        saver = LearnerName.parse(own_state.get("saved_by"))
        own = cast(LearnerName, LearnerName.parse(self._loaded.name))
        if saver is None or self.algorithm.topology is None or not own_state.get("options"):
            return own_state.get("saved_by")
        has_same_seed = saver.topology.endswith(f", seed {self.algorithm.topology.seed}")
        if has_same_seed and self._choice.has_same_learners(own_state["options"]):
            return str(saver._replace(topology=own.topology))
        return str(saver)

    def options_of(self, own_state: dict[str, Any]) -> Options | None:
        """Return the options with which to continue from a state, if it has any."""
        saver = LearnerName.parse(own_state.get("saved_by"))
        if saver is None or not own_state.get("options"):
            return None
        return self._choice.resumed(own_state["options"], saver.size == self.algorithm.learners.size)

    @property
    def step(self) -> int:
        """The algorithm's step, or that of a state that this learner has just loaded."""
        return self.algorithm.step if self._loaded.step is None else self._loaded.step

    @property
    def loaded(self) -> Loaded:
        """What this learner has loaded since the last agreement."""
        return self._loaded

    def name_run(self) -> None:
        """Let all later states say which run they are of. A loaded state brings the name of its run. Collective.

        An elastic job names its run when it begins.
        """
        if not self._is_elastic:
            self.progress.run = self._choice.job.broadcast(self.progress.run or secrets.randbits(62))

    def follow_first(self, saved_by: str | None) -> None:
        """Let the next agreement replace the loaded state by rank 0's, which `saved_by` has saved."""
        self._loaded = self._loaded._replace(saved_by=saved_by)

    def state_dict(self, with_base: bool = False) -> dict[str, Any]:
        """Return the optimizer's state dict, with this learner's weights and step under `DECENTRALIZED`. No copy.

        Args:
            with_base: Whether to include a large frozen base.
        """
        algorithm = self.algorithm
        state = {"format": FORMAT, "step": algorithm.step, "saved_by": str(self._current_name())}
        state["options"] = self._choice.record() if algorithm.topology else {}
        state |= self.saved_weights.save(with_base)
        state |= {"beside": self._beside_the_model(), "progress": self.progress.state_dict()}
        state["unaveraged"] = self._unaveraged_buffers()
        plain = algorithm.optimizer.state_dict()
        state["fingerprint"] = _fingerprint(plain)
        return plain | {DECENTRALIZED: state | self.positions.state_dict() | algorithm.own_state()}

    def _unaveraged_buffers(self) -> list[str]:
        """Return the names of buffers such as masks, for whoever averages saved states without having the model."""
        names = (name.replace("/", ".") for name, _ in self.algorithm.model.named_buffers(remove_duplicate=False))
        return [name for name in names if not name.endswith(RUNNING_STATISTICS)]

    def _beside_the_model(self) -> list[Tensor]:
        """Return the optimizer's parameters that are not the model's: a loss function's, for instance."""
        of_model = {id(p) for p in self.algorithm.model.parameters()}
        return [p.detach() for p in self.algorithm.held_parameters() if id(p) not in of_model]

    def load_state_dict(self, state: dict[str, Any], is_for_all: bool = False) -> None:
        """Load such a state dict, or a plain optimizer's. `reach` then tells the other learners.

        Args:
            is_for_all: Whether every learner loads it, including its weights, as if it had saved it itself.
        """
        own_state = state.get(DECENTRALIZED, {})
        if own_state:
            self.progress.load_state_dict(own_state["progress"])
            self.positions.load_state_dict(own_state, own_state["step"])
        if isinstance(self.algorithm, Decentralized):
            self.algorithm.trained_alone.load_state_dict(own_state)
        options = self.options_of(own_state)
        if own_state:
            is_own = is_for_all or self._is_elastic
            own_state = own_state | {"saved_by": self._loaded.name if is_own else self.saver_of(own_state)}
        plain = copy_state({k: v for k, v in state.items() if k != DECENTRALIZED})
        accepted = (_fingerprint(plain, of) for of in fingerprint_functions(own_state))
        if "fingerprint" in own_state and own_state["fingerprint"] not in accepted:
            log.warning(
                "the optimizer's state has changed since state_dict() made it. torch.distributed.checkpoint mixes the "
                "states of learners, unless it is given the result of its own get_state_dict()"
            )
        weights = self.saved_weights.completed(own_state) if own_state else {}
        if own_state and self.saved_weights.has_dtypes_of(weights):
            load_unrounded(self.algorithm.optimizer, plain, self.algorithm.replica.script_optimizer)
        else:
            self.algorithm.optimizer.load_state_dict(plain)
        if own_state.get("saved_by") == self._loaded.name:
            self.saved_weights.restore(weights)
            for p, saved in zip(self._beside_the_model(), own_state["beside"], strict=False):
                p.copy_(saved)
        if isinstance(self.algorithm, Decentralized):
            self.algorithm.statistics.keep()
        if own_state:
            self.weights_may_differ = False
        self._own_state = {key: value for key, value in own_state.items() if key not in ("model", "wrapped", "beside")}
        self._loaded = Loaded(
            self._loaded.name,
            loaded=True,
            saved_by=own_state.get("saved_by"),
            step=own_state.get("step"),
            options=options,
        )
        self.is_reached = False

    def reach(self) -> bool:
        """Bring all learners to a common initial state. Collective.

        If each learner has loaded its own state, all resume from these. If only rank 0 has loaded a state, or all have
        loaded the same one, all start from rank 0's current state. Any other combination raises ValueError on all
        learners. If nobody has loaded a state, but weights differ before the first step, all take rank 0's weights.

        Returns whether this learner has kept its weights: if not, gradients that it took before are of other weights.
        """
        algorithm = self.algorithm
        weights = checksum(algorithm.named_weights().values())
        progress = self.progress.state_dict() | self.positions.state_dict()
        if isinstance(algorithm, Decentralized):
            progress |= algorithm.trained_alone.state_dict()
        loaded = self._loaded._replace(weights=weights, weights_may_differ=self.weights_may_differ, progress=progress)
        everyone: list[Loaded] = algorithm.learners.fixed_group.gather(loaded)
        self.is_reached = True
        self.weights_may_differ = True
        self._loaded = Loaded(self._loaded.name)
        first = everyone[0]
        if all(peer.saved_by == peer.name for peer in everyone):
            for peer in everyone:
                if peer.step != first.step:
                    raise ValueError(
                        f"{peer.name} was given the state of step {peer.step}, learner 0 that of step {first.step}"
                    )
            algorithm.go_on(first.step or 0)
            algorithm.load_own_state(self._own_state)
            self._own_state = {}  # an outer optimizer's is twice the model
            return True
        shares_state = any(peer.loaded for peer in everyone) and not all(
            peer.loaded and peer.saved_by is None for peer in everyone
        )
        if shares_state:
            for peer in everyone:
                is_same = first.loaded and peer.saved_by == first.saved_by
                is_sent_by_first = peer.saved_by == first.name and peer.step == 0  # as by `hvd.broadcast_object`
                if peer.loaded and not (is_same or is_sent_by_first):
                    raise ValueError(f"the state of {peer.saved_by or 'a plain optimizer'} was given to {peer.name}")
            self.progress.load_state_dict(first.progress or {})
            if isinstance(algorithm, Decentralized):
                algorithm.trained_alone.load_state_dict(first.progress or {})
            self.positions.load_state_dict(first.progress or {}, algorithm.step if first.step is None else first.step)
        differ = not first.weights_may_differ and any(peer.weights != first.weights for peer in everyone)
        has_kept = not differ or weights == first.weights
        if differ:
            algorithm.broadcast_weights()
        if differ or shares_state:
            broadcast_state(algorithm)
        if shares_state or not first.weights_may_differ:
            algorithm.go_on(algorithm.step if first.step is None else first.step)
        if algorithm.replica.counterparts.size == 1 and all(peer.saved_by == first.name for peer in everyone):
            algorithm.load_own_state(self._own_state)  # the ranks of a single learner all have rank 0's state
        return has_kept


def _fingerprint(state: dict[str, Any], of: Callable[[Tensor], int] = fingerprint) -> int:
    leaves: list[Any] = []
    map_state(leaves.append, state.get("state"))
    return sum(of(leaf) for leaf in leaves if _is_plain(leaf) and leaf.is_floating_point()) % 2**31


def _is_plain(leaf: object) -> bool:
    """Return whether it is an ordinary dense tensor, unlike sparse tensors and torchao's 8-bit subclasses."""
    return type(leaf) is Tensor and leaf.layout == torch.strided


class Placeholder(NamedTuple):
    """Stands for a tensor in a state that is sent without its tensors."""

    shape: torch.Size
    dtype: torch.dtype


def from_root(state: Any, learners: Learners, root: int = 0) -> Any:
    """Return a copy of the `state` of learner `root`, in host memory. Tensors are sent one by one. Collective."""
    tensors: deque[Tensor] = deque()

    def take_out(leaf: Any) -> Any:
        if not _is_plain(leaf):
            return copy_state(leaf)
        tensors.append(leaf)
        return Placeholder(leaf.shape, leaf.dtype)

    def put_in(leaf: Any) -> Any:
        if not isinstance(leaf, Placeholder):
            return leaf
        tensor = torch.empty(leaf.shape, dtype=leaf.dtype, device="cpu")
        if learners.rank == root:
            tensor.copy_(tensors.popleft().detach())
        learners.broadcast_(tensor, root)
        return tensor

    return map_state(put_in, learners.broadcast(map_state(take_out, state), root))


def state_of(root: int, algorithm: Adaptable, among: Learners | None = None) -> dict[str, Any]:
    """Return a copy of the optimizer's state dict on learner `root`, in host memory. Collective.

    The state of parameters that DistributedDataParallel ignores is this learner's own.
    """
    own = algorithm.optimizer.state_dict()
    state: dict[str, Any] = from_root(own, among or algorithm.learners.fixed_group, root)
    ignored = ddp.ignored(algorithm.model)
    for number, p in by_number(algorithm.optimizer, own).items():
        if id(p) in ignored:
            state["state"][number] = copy_state(own["state"].get(number, {}))
    return state


def broadcast_state(
    algorithm: Adaptable, root: int = 0, with_rates: bool = True, among: Learners | None = None
) -> None:
    """Broadcast the optimizer's state to all learners, or `among` some. Collective.

    Args:
        with_rates: Whether to broadcast its parameter groups too.
    """
    among = among or algorithm.learners.fixed_group
    state = state_of(root, algorithm, among)
    own = algorithm.optimizer.state_dict()
    leaves: list[Any] = []
    map_state(leaves.append, [state, own])
    # The usual case are new optimizers with equal hyper-parameters, which need not be touched
    if among.rank != root and (any(isinstance(leaf, Tensor) for leaf in leaves) or state != own):
        wanted = state if with_rates else own | {"state": state["state"]}
        load_unrounded(algorithm.optimizer, wanted, algorithm.replica.script_optimizer)


def catch_up(algorithm: Adaptable) -> None:
    """Take the step and the optimizer's state of a learner that had the most batches. Collective."""
    steps = algorithm.learners.gather(algorithm.step)
    if min(steps) < max(steps):
        broadcast_state(algorithm, steps.index(max(steps)), with_rates=False)
        algorithm.go_on(max(steps))
