"""Fit the compression of `topology: auto` to the link between the hosts, and say later if far less would fit.

The fit completes the choice, in a run's first step on its hosts. A review never changes what is trained.
"""

from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.traffic import auto_topology, link_choice, link_fit
from horovod_dpsgd.gossip.transports.link_trial import Link
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.topology import Hierarchical
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.from_recipe import make_settings
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.storage.run_log import CONFIG

RISKY_COMPRESSION = 64  # for more than two learners: see results/many-hosts
REVIEWED_STEPS = (10, 100, 1_000, 10_000, 100_000)  # of a job
FAR_LESS = 4  # times the bytes


def fit(state: RunState, algorithm: DPSGD, step_seconds: float, is_warmed_up: bool) -> None:
    """Measure the link, give the algorithm the compression that fits, and store and print that. Collective."""
    recipe = state.recipe
    job = state.learners
    learners = algorithm.counterparts
    nbytes = link_choice.bytes_of_host(algorithm, job)
    compression, link = link_choice.best_fit(algorithm, job, step_seconds, _mildest(recipe))
    # A time with a warm-up can show that the link needs more compression, but not that less would do
    if not is_warmed_up and recipe.topology != Hierarchical.name:
        suits_any_step = link_fit.least_compression(link, nbytes, 0, _mildest(recipe)) == link_fit.WHOLE
        if not suits_any_step:
            compression = max(compression, auto_topology.ONE_BIT)

    before = recipe.topology, recipe.compression
    topology_choice.take_compression(recipe, "none" if compression == link_fit.WHOLE else compression, job.node_of)
    topology_choice.conclude(recipe, job)
    if (recipe.topology, recipe.compression) != before:
        algorithm.replace_exchange(make_settings(recipe, state.task.samples, learners.size, learners.node_of))
    if state.disks.is_keeper:
        write_whole(state.folder / CONFIG, recipe.text())

    chosen = "whole weights" if recipe.compression == "none" else f"compression={compression:g}"
    message_bytes = nbytes / _actual(compression, recipe, algorithm)
    state.log.say(
        f"the link between hosts {_describe(link, step_seconds)}, so topology auto has chosen {recipe.topology} with "
        f"{chosen}, whose messages take {link.seconds(message_bytes):.3g} s ({_pinning(recipe)} pins it)"
    )
    if learners.size > 2 and compression >= RISKY_COMPRESSION:
        state.log.say(
            f"warning: with so much compression, {learners.size} learners can need far more steps than SSGD: use "
            "a larger --batch-size, which gives the link more time. Also check the learning rate (docs/choosing.md)"
        )


def can_compress_far_less(state: RunState) -> bool:
    """Return whether the run has chosen so much compression that a review may find it far too much."""
    recipe = state.recipe
    if not topology_choice.follows_link(recipe, state.learners) or isinstance(recipe.compression, str):
        return False
    return recipe.compression >= FAR_LESS * _mildest(recipe)


def review(state: RunState, algorithm: DPSGD, step_seconds: float) -> bool:
    """Measure the link again, and say if far less compression would fit. Collective, after a step's backward pass.

    Returns:
        Whether it has said so.
    """
    recipe = state.recipe
    if not algorithm.mixes_after_update:  # else this step has sent nothing yet, and must not
        algorithm.exchange.settle()
    compression, link = link_choice.fit(algorithm, state.learners, step_seconds, _mildest(recipe))
    if FAR_LESS * _actual(compression, recipe, algorithm) > float(recipe.compression):
        return False
    state.log.say(
        f"warning: this run compresses {recipe.compression:g} times, which costs steps, but its link now "
        f"{_describe(link, step_seconds)}: stop it, and resume it with --set compression={compression:g}"
    )
    return True


def _mildest(recipe: Recipe) -> float:
    """Return the least compression to consider. A run that compresses may have no memory for whole copies."""
    if recipe.compression == "none":
        return link_fit.WHOLE
    return auto_topology.QUARTER if recipe.topology == Hierarchical.name else link_fit.LADDER[0]


def _actual(compression: float, recipe: Recipe, algorithm: DPSGD) -> float:
    """Return by how much this run would really shrink its messages, if it asked for this compression."""
    if recipe.compression == "none" or recipe.topology == Hierarchical.name:
        return compression
    return link_fit.actual_compression(compression, algorithm.exchange.codec)


def _describe(link: Link, step_seconds: float) -> str:
    return f"carries {8 * link.bytes_per_second / 1e6:,.1f} Mbit/s and a step computes for {step_seconds:.3g} s"


def _pinning(recipe: Recipe) -> str:
    """Return the options with which a run makes the same choice without measuring."""
    if recipe.compression == "none":
        return f"--topology {recipe.topology}"
    option = f"--set compression={recipe.compression:g}"
    return f"--topology {recipe.topology} {option}" if recipe.topology == Hierarchical.name else option
