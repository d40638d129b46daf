"""Measure the consensus distance of real training with each topology, and compare it with the model of mixing.

    mpirun -np 8 --oversubscribe python benchmarks/runtime/consensus.py
    mpirun -np 4 --oversubscribe python benchmarks/runtime/consensus.py --synthetic --steps 40

DPSGD trains the paper's MNIST network at a small learning rate, from the same initial weights for each topology. The
distance is the root of the mean over learners of |w_j - w_a|^2. Its square is averaged over the second half of the
steps, and compared with that of `complete` in the same run, which averages all weights in every step.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np

from benchmarks.cv.mnist_task import MnistTask
from benchmarks.measurements.harness import shared_options
from benchmarks.measurements.harness.output import Output
from benchmarks.runtime import documents, mixing_speed
from horovod_dpsgd import algorithms, topology
from horovod_dpsgd.algorithms.averaging import consensus_distance
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.terminal.command_line import count
from horovod_dpsgd.topology import Complete, Hierarchical
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.from_recipe import make_optimizer
from horovod_dpsgd.training.startup.cli import make_task
from horovod_dpsgd.training.task import Part, Sampler

RECIPES = Path(__file__).resolve().parents[1] / "cv" / "recipes"
TOPOLOGIES = [Complete.name, *(name for name in topology.TOPOLOGIES if name not in (Complete.name, Hierarchical.name))]


def main() -> None:
    p = shared_options.parser(__doc__, rounds=None)
    p.add_argument("--steps", type=count, default=120, help="default: %(default)s")
    p.add_argument("--batch-size", type=count, default=64, help="per learner (default: %(default)s)")
    p.add_argument("--lr", type=float, default=0.02, help="default: %(default)s")
    p.add_argument("--data-dir", type=Path, metavar="DIR")
    p.add_argument("--synthetic", action="store_true", help="random digits")
    args = p.parse_args()
    learners = connect()
    if learners.size < 2:
        refuse(learners, "this measures the distance between learners: start 2 or more learners")
    hardware.use_threads(learners)
    changes = {"batch_size": args.batch_size * learners.size, "max_steps": args.steps, "lr": args.lr}
    more = {"synthetic": args.synthetic, "data_dir": str(args.data_dir) if args.data_dir else None}
    try:
        recipe = recipe_file.load("mnist", RECIPES, changes | more)
        task = make_task(recipe, MnistTask, learners)
    except UserError as error:  # the same on all learners
        refuse(learners, str(error))
    output = Output(args, "consensus", learners)
    base = 0.0
    base_spread = mixing_speed.spread(Complete.name, learners.size)
    for name in TOPOLOGIES:
        distance = float(np.sqrt(np.mean(np.square(train(name, recipe, task, learners)[args.steps // 2 :]))))
        base = base or distance
        predicted = (mixing_speed.spread(name, learners.size) / base_spread) ** 0.5
        numbers = {"distance": distance, "ratio": distance / base, "predicted": predicted}
        output.row(topology=name, learners=learners.size, **numbers, data=task.data)
    output.say(documents.measured_agreement(output.rows))


def train(name: str, recipe: Recipe, task: Task, learners: Learners) -> list[float]:
    """Train with a topology, and return the consensus distance after every step. Collective."""
    seed_everything(recipe.seed)
    model = task.make_model()
    settings = algorithms.Settings(topology.create(name, learners.size, recipe.seed, learners.node_of))
    algorithm = algorithms.find("dpsgd")(make_optimizer(recipe, model), model, learners, settings)
    sampler = Sampler(task.samples, recipe.batch_size, learners.size, recipe.seed, task.order)
    distances = []
    parts = (Part(step, learners.rank) for step in range(recipe.max_steps or 0))
    for batch in task.train_batches(map(sampler.indices, parts)):
        algorithm.begin_step()
        algorithm.optimizer.zero_grad()
        task.loss(model, batch).backward()
        algorithm.end_step()
        distances.append(consensus_distance(algorithm))
    algorithm.close()
    return distances


if __name__ == "__main__":
    main()
