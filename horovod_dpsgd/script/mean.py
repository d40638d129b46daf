"""Give a script the mean of all learners' models."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.algorithms.moving import moving_averages
from horovod_dpsgd.pytorch.state import wait_for_staging
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.step.participant import Participant

type Weights = nn.Module | Tensor | Iterable[Weights] | Mapping[str, Weights]


@contextmanager
def averaged(participant: Participant, others: Iterable[Weights], keeps_mean: bool = False) -> Iterator[None]:
    """See `DecentralizedOptimizer.averaged`.

    Args:
        keeps_mean: Whether the weights stay at their mean after the block.
    """
    algorithm = participant.algorithm
    model = algorithm.model
    learners = algorithm.learners
    modules, tensors = modules_and_tensors(others)
    together = dict.fromkeys([participant, *participant.of_model()])
    participant.replica.refresh()
    with ExitStack() as until_done:
        until_done.callback(participant.replica.refresh)
        with learners.inside("averaged()"):
            learners.whereabouts.note_mean()
            if not participant.is_closed:
                participant.sync_initial_state()
                algorithm.settle()
                if isinstance(algorithm, Decentralized):
                    algorithm.statistics.keep()
                for other in together:
                    for buffers in other.usage.buffer_broadcasts:
                        buffers.broadcast()
            until_done.enter_context(participant.edit_detector.ignoring_writes())
            for other in together:
                until_done.enter_context(schedule_free.evaluating(other.algorithm.optimizer))
                until_done.enter_context(other.usage.averaging())
                until_done.enter_context(other.skips.passes.paused())
                until_done.enter_context(other.replica.no_sync())
            exchanged = {id(p) for other in together for p in other.algorithm.exchanged()}  # some may be frozen now
            local = rank_local.find(model, learners)
            trained = [p for p in model.parameters() if p.requires_grad or id(p) in exchanged or id(p) in local]
            moving = moving_averages(model, modules, trained, learners.fixed_group)
            until_done.enter_context(averaging.restored(p for p in trained if id(p) in local))
            shared = [p for p in trained if id(p) not in local]
            held = (p for other in together for p in other.algorithm.parameters.parameters)  # also beside the model
            weights = {id(t): t for t in (*shared, *held, *tensors, *moving)}
            floating = [t for t in weights.values() if t.is_floating_point()]
            frozen = {name: p for name, p in model.named_parameters() if id(p) not in weights and id(p) not in local}
            block = averaging.averaged(floating, [model, *modules], learners, algorithm.codes_means, keeps_mean)
            until_done.enter_context(block)
            until_done.enter_context(participant.frozen_base.protected(model, frozen))
            participant.state_sync.positions.update(algorithm.step)  # the mean has the others' latest batches, too
            participant.checks.unaveraged.compare_buffers()
        with learners.whereabouts.busy("averaged()", learners.stall_timeout):
            yield
            wait_for_staging()  # or a part of the checkpoint would have the restored weights


def modules_and_tensors(things: Iterable[Weights]) -> tuple[list[nn.Module], list[Tensor]]:
    """Return the modules in nested lists and dictionaries, and all floating-point tensors and parameters in them."""
    leaves = list(leaves_of(things))
    tensors = (t for leaf in leaves for t in (leaf.parameters() if isinstance(leaf, nn.Module) else [leaf]))
    modules = [leaf for leaf in leaves if isinstance(leaf, nn.Module)]
    with torch.no_grad():  # of a sharded tensor this process averages its own part
        return modules, [t.to_local() if hasattr(t, "to_local") else t for t in tensors if t.is_floating_point()]


def leaves_of(thing: object) -> Iterator[nn.Module | Tensor]:
    if isinstance(thing, nn.Module | Tensor):
        yield thing
    elif isinstance(thing, Iterable) and not isinstance(thing, str):
        for part in thing.values() if isinstance(thing, Mapping) else thing:
            yield from leaves_of(part)
    else:
        raise TypeError(
            f"averaged() takes modules, tensors, and lists or dictionaries of them, not {type(thing).__name__}: "
            "give it the tensors, as ema.shadow_params"
        )
