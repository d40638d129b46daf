"""Complete the choice of `topology: auto` in a run's first step on its hosts: fit the compression to their link."""

from horovod_dpsgd.algorithms import auto_topology, link_fit
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.gossip.transports import link_trial
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.from_recipe import make_settings
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.storage.run_log import CONFIG

RISKY_COMPRESSION = 64  # for more than two learners: see results/time-to-loss


def fit(state: RunState, algorithm: DPSGD, step_seconds: float, is_warmed_up: bool) -> None:
    """Measure the link, give the algorithm the compression that fits, and store and print that. Collective."""
    recipe = state.recipe
    job = state.learners
    learners = algorithm.counterparts
    link = link_trial.measure(algorithm.exchange, job)
    nbytes = 4 * max(job.gather(algorithm.part.numel))  # the compression refers to float32
    compression = link_fit.least_compression(link, nbytes, step_seconds * (1 + recipe.mixing_delay))
    if not is_warmed_up:  # such a time can show that the link needs more compression, but not that less would do
        compression = max(compression, auto_topology.HOST_COMPRESSION)

    before = recipe.topology, recipe.compression
    topology_choice.take_compression(recipe, compression, job.size)
    topology_choice.conclude(recipe, job)
    if (recipe.topology, recipe.compression) != before:
        algorithm.replace_exchange(make_settings(recipe, state.task.samples, learners.size, learners.node_of))
    if job.rank == 0:
        write_whole(state.folder / CONFIG, recipe.text())

    megabits = 8 * link.bytes_per_second * job.local_size / 1e6
    state.log.say(
        f"the link between hosts carries {megabits:,.1f} Mbit/s and a step computes for {step_seconds:.3g} s, so "
        f"topology auto has chosen {recipe.topology} with compression={compression:g}, whose messages take "
        f"{link.seconds(nbytes / compression):.3g} s (--set compression={compression:g} pins it)"
    )
    if learners.size > 2 and compression >= RISKY_COMPRESSION:
        state.log.say(
            f"warning: with so much compression, {learners.size} learners can need far more steps than SSGD: use "
            "a larger --batch-size, which gives the link more time, or --set compression=16 and wait for the link"
        )
