"""Start a run in any kind of job: read what is stored, settle the recipe, and then build the task."""

import argparse
import os
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.job.disks import Disks, warn_if_lost_at_requeue
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.terminal.installed import explaining_broken_imports
from horovod_dpsgd.terminal.progress import say, show
from horovod_dpsgd.training.config import job_recipe, topology_choice
from horovod_dpsgd.training.config.from_recipe import members
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.recorded_task import RecordedTask
from horovod_dpsgd.training.shardable_task import ShardableTask
from horovod_dpsgd.training.startup import batch_norm, device, disk, kernels, same_base, same_data, seeded
from horovod_dpsgd.training.startup.consistency import check_consistency
from horovod_dpsgd.training.startup.seeded import TaskFactory
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage import best_model, earlier_runs, going_back, other_disks, run_folder
from horovod_dpsgd.training.storage.checkpoints import proof, search
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest
from horovod_dpsgd.training.storage.export import base_files, model_folder
from horovod_dpsgd.training.storage.run_log import CONFIG
from horovod_dpsgd.training.task import Task


def prepare(
    args: argparse.Namespace, recipe: Recipe, make: TaskFactory, learners: Learners, requests: Requests
) -> Trainer | None:
    """Return the trainer. If the run of a fixed group has already ended, print that and return None. Collective.

    An elastic learner prepares by itself, since the others may be training already. It loads its state when it joins.
    """
    ranks = learners.fixed_group.without_timeout()
    leader = learners.leader if isinstance(learners, ElasticLearners) else None
    job = leader.options.job if leader else ""
    if not leader:
        seed_task = ranks.broadcast(recipe.seed_task)
        if recipe.init_from:  # it may be inherited from that run, which other hosts need not have
            recipe.seed_task = seed_task
        check_consistency(learners, recipe)
        topology_choice.fit_to_hosts(recipe, learners.node_of)
        members(recipe, learners.node_of)  # which raises before a folder is made

    folder = ranks.by_first(partial(_open_folder, recipe, learners.size, args.output, bool(args.resume), job))
    disks = Disks.find(folder, ranks)
    if not disks.is_shared:
        _open_other_disks(folder, recipe, disks, bool(args.resume), is_elastic=bool(leader))
    found = None
    if args.resume and not leader:
        ranks_by_learner = members(recipe, learners.node_of)
        found = search.for_job(
            folder / "checkpoints", disks, say, args.resume_average, ranks_by_learner, args.resume_step
        )
        other_disks.describe_run(folder, disks)
    manifest = found.manifest if found else None
    goes_back = found is not None and found.goes_back
    if args.resume_step is not None and not (goes_back or leader) and ranks.rank == 0:
        say(f"the run has gone back to step {args.resume_step} before, so it resumes from its newest checkpoint")
    if not leader:
        keeps_learners = found is not None and found.fits(members(recipe, learners.node_of))
        topology_choice.reopen_on_other_hosts(recipe, learners, keeps_learners)
    if any(disks.by_keepers(partial(_holds_run, folder)).values()):
        recipe.stored_run = folder
    elif recipe.init_from:  # other hosts need not have that run
        recipe.trained_before = ranks.by_first(partial(earlier_runs.trained_before, recipe))

    usual_batch = recipe.batch_size
    build_task = partial(_build_task, make=make, learners=learners, folder=folder)
    recipe, task = device.choose(recipe, learners, build_task, folder)
    if recipe.batch_size != usual_batch and ranks.rank == learners.local_rank == 0:
        change = f"{recipe.batch_size} instead of the recipe's {usual_batch}"
        say(f"the global batch size is {change}, to suit {learners.size} ranks (--batch-size sets another)")
    if not leader:
        check_consistency(learners, recipe)  # now with the modules that the task has imported
        if args.resume and not goes_back and _has_ended(folder, recipe, task, manifest, disks):
            if manifest and manifest.data and task.continues(manifest.data):
                disks.by_keepers(partial(_restore_files, folder, recipe, task))
            return None
    with going_back.setting_aside(folder, found, disks):
        if not leader:
            _begin_on_disks(folder, recipe, disks)
        trainer = Trainer(recipe, task, learners, folder, found, requests, disks, args.resume_step)
    if recipe.amp:
        kernels.check_recurrent_layers(trainer.model, warn_once)
    disks.by_keepers(partial(base_files.store, folder, recipe))
    if leader:
        job_recipe.share(leader, recipe)  # now that it is settled
    else:
        disks.by_keepers(partial(model_folder.prepare, folder, task, trainer.model))
        disks.by_keepers(partial(disk.check, trainer.state))
    return trainer


def _holds_run(folder: Path) -> bool:
    return run_folder.has_recipe(folder) and run_folder.has_checkpoint(folder)


def _restore_files(folder: Path, recipe: Recipe, task: Task) -> None:
    model = None if model_folder.is_up_to_date(folder, task) else seeded.make_model(recipe, task.make_model)
    run_folder.write_task(folder, task, model)


def _begin_on_disks(folder: Path, recipe: Recipe, disks: Disks) -> None:
    """Prepare the disks of a fixed group that is going to train. Collective."""
    if recipe.checkpoint_every or recipe.checkpoint_at_end or recipe.checkpoint_minutes:
        proof.prove(folder / "checkpoints", disks)
        warn_if_lost_at_requeue(folder, disks.learners)
    other_disks.catch_up(folder, disks)


def _build_task(recipe: Recipe, make: TaskFactory, learners: Learners, folder: Path) -> Task:
    """Return the task, which continues the stored run if there is one, and fit the recipe's batch to it. Collective."""
    ranks = learners.fixed_group.without_timeout()
    task = _open_task(recipe, make, learners, folder)
    if recipe.shard_model and not isinstance(task, ShardableTask):
        raise RecipeError(f"shard_model is for language models, and not for the task {recipe.task}")
    if isinstance(learners, ElasticLearners):
        record = same_data.record_of_job(task, recipe, learners.leader)
        if record:
            recipe.record_of_job = record
            task = _open_task(recipe, make, learners, folder)
    ranks.all_or_none(partial(_check_resumable, task), "resuming")
    recipe.steps_per_epoch(task.samples)  # which raises if the data do not fill the batch that suits the learning rate
    recipe.fit_batch(learners.size, task.samples)
    batch_norm.settle(recipe, task, learners.size)
    return task


def _open_task(recipe: Recipe, make: TaskFactory, learners: Learners, folder: Path) -> Task:
    """Make the task, and let it read what the stored run has saved for it. Collective."""
    ranks = learners.fixed_group.without_timeout()
    # Any elastic learner may have to download or cache the data, or be writing to the folder, so they take turns
    takes_turns = isinstance(learners, ElasticLearners) and ranks.rank == 0
    with run_folder.writing(folder, f"data-{ranks.group.host}") if takes_turns else nullcontext():
        task = make_task(recipe, make, ranks)
    if recipe.stored_run:
        with run_folder.writing(folder) if takes_turns else nullcontext():
            ranks.all_or_none(partial(run_folder.resume_task, folder, task), "resuming")
    return task


def _check_resumable(task: Task) -> None:
    if isinstance(task, RecordedTask) and task.resume_problem:
        raise DataError(f"{task.resume_problem}: restore them, or start a new run on the present data with --init-from")


def _has_ended(folder: Path, recipe: Recipe, task: Task, newest: Manifest | None, disks: Disks) -> bool:
    """Return whether nothing is left to do for the run in `folder`, and if so print that. Collective."""
    total = recipe.total_steps(task.samples)
    by_disk = disks.by_keepers(partial(_ended_after, folder, total, newest, recipe.checkpoint_at_end))
    source = other_disks.newest_disk(folder, disks)
    steps = by_disk[source]
    if steps is not None and disks.learners.rank == 0:
        advice = "--max-steps or --epochs trains longer, unless it has diverged"
        if recipe.has_fixed_length:
            advice = "its schedule cannot be extended, but --init-from starts a new one"
        place = f" on {disks.learners.hosts[source]}" if source else ""
        show(f"{folder}{place}: the run has already ended, after {steps} steps ({advice})")
    return steps is not None


def _ended_after(folder: Path, total: int, newest: Manifest | None, saves_at_end: bool) -> int | None:
    """Return after how many steps the run in `folder` has ended, or None if something is left to do.

    A run that diverged may have no checkpoint. A damaged result, or a last checkpoint that was lost, is made anew.
    """
    result = run_folder.read_result(folder)
    if not result:
        return None
    steps: int = result["steps"]
    saved = newest.step if newest else 0
    if steps < saved:  # the run has gone on without this disk
        return None
    done = saved if saves_at_end else steps
    return steps if done >= total or result["ended"] == "diverged" else None


def _open_folder(recipe: Recipe, size: int, output: Path | None, resume: bool, job: str = "") -> Path:
    """Choose the run folder, make it if needed, and lock it."""
    fitted = recipe.model_copy()
    fitted.fit_batch(size)
    fitted.check_learners(size, resumed=resume and os.path.exists(f"{output}/{CONFIG}"))
    folder = output or Path("runs", f"{recipe.task}-{recipe.algo}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")
    _claim(folder, resume, job)
    return folder


def _claim(folder: Path, resume: bool, job: str = "") -> None:
    try:
        with run_folder.writing(folder) if job else nullcontext():
            run_folder.claim(folder, resume, job)
            if not run_folder.has_recipe(folder):
                best_model.set_aside_foreign(folder)
    except OSError as error:
        raise RecipeError(f"cannot write to {folder}: {error.strerror}") from error


def _open_other_disks(folder: Path, recipe: Recipe, disks: Disks, resume: bool, is_elastic: bool) -> None:
    """Lock the run folders of the hosts that do not see rank 0's. Collective. Raises UserError."""
    ranks = disks.learners
    problem = f"{ranks.hosts[disks.keepers[1]]} does not see {folder} of {ranks.hosts[0]}"
    if recipe.shard_model or is_elastic:
        who = "the ranks of an elastic learner" if is_elastic else "the checkpoints of shard_model"
        raise RecipeError(f"{problem}: {who} need --output on a shared file system")
    disks.by_keepers(lambda: _claim(folder, resume) if ranks.rank else None)
    if ranks.rank == 0:
        say(f"{problem}, so each host keeps its own checkpoints, and a copy of the model")


def make_task(recipe: Recipe, make: TaskFactory, learners: Learners) -> Task:
    """Make the task under the run's seed, with the same data on all learners.

    One learner of each node may fetch data, then the others read.
    """
    make = explaining_broken_imports()(make)
    prepare = partial(learners.without_timeout().all_or_none, what="preparing the data")  # fetching may take long
    fetched = prepare(lambda: seeded.make_task(recipe, make, True) if learners.local_rank == 0 else None)
    task = prepare(lambda: seeded.make_task(recipe, make, False) if fetched is None else fetched)
    assert isinstance(task, Task)
    same_base.check_ranks(recipe, task, learners.without_timeout())
    same_data.check_ranks(task, learners.without_timeout())
    return task
