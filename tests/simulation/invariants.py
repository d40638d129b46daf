"""What must hold in every job. Each function yields the violations of one guarantee of docs/guarantees.md."""

import itertools
from collections import defaultdict

import torch

from horovod_dpsgd.errors import MachineError

from .job import SLOWDOWN
from .scheduler import now
from .script import ScriptError

SETBACK = 8  # steps of training that a new learner's weights may lack: they age on their way
# A new learner has this long to connect, and this many of the slowest learner's steps: each answers one request
CONNECTING_SECONDS, JOINING_STEPS = 4.0, 5
SPLITS = {"partition", "reset", "suspension", "hang"}  # after these a learner may have trained apart, or not at all


def job_ends(job):
    """Once the faults stop the job ends, without an error of the library. It succeeds, unless its script cannot."""
    if not job.has_ended:
        yield f"it still runs, with the processes {[script.process.pid for script in job.living()]}"
    for error in job.crashes:
        is_place_taken = isinstance(error, MachineError) and "start this one again" in str(error)
        if not (isinstance(error, ScriptError) or is_place_taken):
            yield f"the library raises {error!r:.200}"
    if job.has_ended and job.has_succeeded == job.plan.must_fail:
        yield f"it ends with the statuses {[host.statuses for host in job.hosts]}"


def success_means_saved(job):
    """When a launcher exits with status 0, the script has written the final model, and the library its checkpoint."""
    if not job.has_succeeded:
        return
    blocks = [block for script in job.scripts for block in script.blocks if block.furthest >= job.plan.steps]
    written = [block for block in blocks if block.written_at and block.written_at < job.succeeded_at]
    if not written:
        yield "the status is 0, but the final model was not written"
    elif sum(written[-1].counts) < job.plan.steps / 2:
        yield f"the final model has only {sum(written[-1].counts):.1f} steps of training"
    if "empty host" not in job.struck and not any(saved.step >= job.plan.steps for saved in job.checkpoints):
        yield "the status is 0, but there is no final checkpoint"


def one_writer(job):
    """With a majority quorum, a mean has at most one writer. Without faults that holds for any quorum.

    After a learner has failed, the job may repeat a step and write its new mean, but never during the earlier write.
    """
    if job.plan.quorum > 1 or not job.struck:
        writers = defaultdict(list)
        failures = [script.process.ended_at for script in job.scripts if script.process.returncode]
        for block in (block for script in job.scripts for block in script.blocks if block.is_first):
            writers[block.run, block.step].append(block)
        for blocks in writers.values():
            for one, other in itertools.combinations(sorted(blocks, key=lambda block: block.began_at), 2):
                is_over = (one.written_at or one.process.ended_at or now()) < other.began_at
                if not (is_over and any(one.began_at < time < other.began_at for time in failures)):
                    yield f"the processes {one.process.pid} and {other.process.pid} write the model of step {one.step}"


def equal_means(job):
    """The members of a mean get equal values, and unlike calls never meet. Without faults every block has all."""
    for (index, members), results in job.means.items():
        if not all(torch.equal(result, results[0]) for result in results):
            yield f"{len(members)} learners get different values in the mean {index}"
    for given, result in (metric for script in job.scripts for metric in script.metrics):
        if abs(result - given) > 1e-9:
            yield f"all learners pass {given} to mean_of(), which returns {result}"
    final = {tuple(script.blocks[-1].counts) for script in job.scripts if script.blocks}
    if len(final) > 1 and not (job.struck or job.plan.must_fail):
        yield "the learners evaluate different models, although nothing has failed"


def batches_count_once(job):
    """If no learner has died or missed it, an asynchronous job's final mean holds every batch exactly once."""
    plan, scripts = job.plan, job.scripts
    is_whole = len(scripts) == plan.places and all(each.process.returncode == 0 and each.blocks for each in scripts)
    if not (plan.keywords["asynchronous"] and is_whole and job.struck <= {"reset", "partition", "SIGUSR1"}):
        return
    means = {tuple(script.blocks[-1].counts) for script in scripts}
    batches = [len(script.steps) for script in sorted(scripts, key=lambda script: script.membership.place)]
    held = [round(plan.places * count, 2) for count in min(means)]
    if len(means) == 1 and held != batches:
        yield f"the learners have trained on {batches} batches, and their mean holds {held}"


def nothing_goes_back(job):
    """No learner's step goes back, and neither does the newest checkpoint of a folder."""
    for script in job.scripts:
        for (_, before, _), (_, after, _) in itertools.pairwise(script.steps):
            if after < before:
                yield f"process {script.process.pid} goes from step {before} to {after}"
    newest = {}
    for folder, _, batches in job.checkpoints:
        if batches and batches < newest.get(folder, 0):  # local files replace no mean
            yield f"the newest checkpoint goes from {newest[folder]} batches to {batches}"
        newest[folder] = max(batches, newest.get(folder, 0))


def joining_sets_nothing_back(job):
    """A new learner averages with weights that are about as good as those of the learner that is furthest behind."""
    joined = [script for script in job.scripts if script.steps and script.membership.network.status.generation > 1]
    for newcomer in () if job.struck & SPLITS else joined:
        joined_at, _, own = newcomer.steps[0]
        living = [script for script in job.scripts if (script.process.ended_at or now()) > joined_at]
        earlier = ([training for time, _, training in script.steps if time < joined_at] for script in living)
        if own < (least := min((each[-1] for each in earlier if each), default=0)) - SETBACK:
            yield f"process {newcomer.process.pid} joins with {own:.0f} steps of training, and others have {least:.0f}"


def healthy_hosts_train(job):
    """A new learner that the job can reach takes a step soon, unless the job has ended by then."""
    limit = CONNECTING_SECONDS + JOINING_STEPS * SLOWDOWN * max(job.plan.step_seconds)
    for script in job.scripts:
        since = max(script.started_at, job.faults_end_at)
        until = script.steps[0][0] if script.steps else script.process.ended_at or now()
        for other in job.scripts:
            times = [time for time, *_ in other.steps if since <= time <= until]
            if times and times[-1] - times[0] > limit:
                yield f"process {script.process.pid} is left out, while others train for {times[-1] - times[0]:.0f} s"
                break


INVARIANTS = (
    job_ends,
    success_means_saved,
    one_writer,
    equal_means,
    batches_count_once,
    nothing_goes_back,
    joining_sets_nothing_back,
    healthy_hosts_train,
)
