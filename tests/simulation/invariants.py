"""What must hold in every job, under the numbers of docs/guarantees.md.

For each case to which it applies, an invariant yields whether it holds, and what to report if it does not.
"""

import math
from itertools import combinations, pairwise

import torch

from horovod_dpsgd.elastic.agent import PREEMPTED
from horovod_dpsgd.job.elastic.membership import PlaceTaken

from .job import SLOWDOWN
from .model import schedule
from .scheduler import now
from .script import ScriptError

FAR_BEHIND = 20  # steps. It is not imported, so that a change of the library's limit shows
AGING = 6  # steps by which a new learner's weights may be old: the library tolerates three, and they have to travel
CONVERGING_STEPS, MIXING_STEPS = 30, 16
IN_FLIGHT_SECONDS = 0.5  # after which a message has arrived, unless a fault holds it up
# A new learner has this long to connect, and this many of the slowest learner's steps: each answers one request
CONNECTING_SECONDS, JOINING_STEPS = 4.0, 5
# It may download this many times the model's size: the weights, the rest of the state, and newer weights
JOINING_MODELS = 3

INVARIANTS = {}


def invariant(check):
    INVARIANTS[check.__name__] = check
    return check


# 1. The job ends


@invariant
def job_ends(job):
    """Once the faults stop the job ends, without an error of the library. It succeeds, unless its script cannot."""
    for error in job.crashes:
        yield isinstance(error, ScriptError | PlaceTaken), f"the library raises {error!r:.200}"
    yield job.has_ended, f"it still runs, with {job.living()}"
    report = f"it ends with the statuses {[host.statuses for host in job.hosts]}"
    yield job.has_succeeded != job.plan.must_fail, report
    for host in job.hosts if job.has_succeeded else ():
        yield host.statuses[-1] == 0 or (host.statuses[-1] in PREEMPTED and host.was_struck), report


# 2. Status 0 means that the result is written


@invariant
def success_means_saved(job):
    """When a launcher exits with status 0, the script has written the final model, and the library its checkpoint."""
    if job.has_succeeded and job.plan.saves_on_rank_0:
        yield _final_block(job) or any(job.folder.glob("*/final-model-*.pt")), "the status is 0 without any model"
    elif job.has_succeeded:
        yield _final_block(job), "the status is 0, but the final model was not written"
        saved = [each.step for each in job.history.checkpoints if each.time < job.succeeded_at and not each.is_local]
        yield max(saved, default=0) >= job.plan.steps, "the status is 0, but there is no final checkpoint"


@invariant
def final_model_is_trained(job):
    """It lacks no more training than the learner that was furthest behind when one was lost, or has joined."""
    if not (block := _final_block(job)):
        return
    model, times, lag = block.inside.model, _disturbances(job, block.inside.time), 0
    if not _has_everybody(job, block.means[0]):
        times.append(block.inside.time)
    for time in times:
        states = [state for script in job.scripts for state in _states_around(job, script, time, time)]
        # After the last step, a late exchange can still move training from one learner's weights to its partner's
        left_at = [each.after for each in block.means[0].script.blocks if each.after and each.after.time <= time]
        states += [state for state in left_at if state.step >= job.plan.steps]
        furthest = max((state.step for state in states), default=0)
        lag = max([lag, *(furthest - state.model.training for state in states)])
    yield model.training > job.plan.steps - lag - 1.5, f"it has {model.training:.1f} steps, and may lack {lag:.1f}"


@invariant
def training_finds_the_optimum(job):
    if block := _final_block(job):
        last_fault = max(_disturbances(job, block.inside.time), default=0)
        states = [state for script in job.scripts for state in _states_around(job, script, last_fault, last_fault)]
        # A mean with weights that were left far behind is worse than its steps of training suggest
        spread = max((one.model.training - other.model.training for one in states for other in states), default=0)
        if (model := block.inside.model).training > CONVERGING_STEPS + spread / 2:
            yield model.error < 0.15, f"the final model has {model.error:.0%} of the initial error"


# 3. One writer


@invariant
def one_writer(job):
    """With a majority quorum, a mean has at most one writer. Without faults that holds for any quorum.

    After a learner has failed, the job may repeat a step and write its new mean, but never during the earlier write.
    With any quorum, a smaller part of the job does not replace the final model of a larger one on a shared disk,
    unless all of that one have failed, and its own launcher has seen one of them fail: it then repeats their work.
    """
    written = [block for block in _blocks(job) if block.written_at and block.furthest >= job.plan.steps]
    for earlier, later in combinations(sorted(written, key=lambda block: block.written_at), 2):
        one, other = (set(block.means[0].inputs) for block in (earlier, later))
        if job.plan.has_shared_disk and earlier.inside.run == later.inside.run and one.isdisjoint(other):
            report = f"{len(other)} learner(s) replace the final model of {len(one)}"
            yield len(other) >= len(one) or _have_failed_beside(one, later), report
    if job.plan.quorum == 1 and not job.struck <= {"kill", "exception", "divergence", "SIGTERM", "SIGUSR1"}:
        return
    failures = [script.process.ended_at for script in job.scripts if script.process.returncode]
    # A learner that has diverged is away, as a dead one is, until it has taken another's state
    failures += [join.time for join in job.history.joins if join.script.has_diverged_by(join.time)]
    for one, other in combinations(_blocks(job), 2):
        if one.saves and (one.inside.run, one.inside.step) == (other.inside.run, other.inside.step):
            is_over = (one.written_at or one.process.ended_at or now()) < other.inside.time
            is_repeated = is_over and any(one.inside.time < time < other.inside.time for time in failures)
            report = f"the processes {one.process.pid} and {other.process.pid} write step {one.inside.step}"
            yield is_repeated or not (one.is_first and other.is_first), report


# 4. Means


@invariant
def means_are_right(job):
    """The members of a mean get the mean of their values, with equal bits. Unlike calls never meet."""
    results, tolerance = {}, 2.0 if job.plan.has_slow_links else 1e-4
    for mean in filter(_has_healthy_member, job.history.means):
        # A float32 sum of a long job's buffers would itself be off by more than the tolerance
        exact = torch.stack(list(mean.inputs.values())).mean(0, dtype=torch.float64)
        error = float((mean.result - exact.to(mean.result.dtype)).abs().max())
        yield error < tolerance, f"{mean.script} is off by {error:.2g} in {mean.index}"
        first = results.setdefault((mean.index, mean.members), mean.result)
        yield torch.equal(mean.result, first), f"{len(mean.members)} learners get different values in {mean.index}"
    for given, result in (metric for script in job.scripts for metric in script.metrics):
        yield abs(result - given) < 1e-9, f"all learners pass {given} to mean_of(), which returns {result}"


@invariant
def means_leave_nobody_out(job):
    """Until the first fault every mean has all learners."""
    for mean in job.history.means:
        if mean.time < job.first_fault_at and not job.plan.cannot_save:
            yield len(mean.inputs) == job.plan.places, f"only {list(mean.inputs)} count in {mean.index}"


@invariant
def blocks_average_and_restore(job):
    """`averaged()` averages BatchNorm's statistics but no other buffer, and afterwards a learner has its own state."""
    for block in _blocks(job):
        expected = float(block.means[-1].result[0]) if job.plan.has_batch_norm else block.before.buffer
        yield math.isclose(block.inside.buffer, expected, rel_tol=1e-6), f"a block's buffer is not {expected}"
        if block.after:
            yield block.after.buffer == block.before.buffer, "a block has changed a buffer"
            yield job.plan.is_asynchronous or block.after.model.equals(block.before.model), "it has changed the weights"


# 5. Every batch counts once


@invariant
def batches_count_once(job):
    """A mean of all n learners holds 1/n of each batch since the last of the `_disturbances`."""
    history = job.history
    for block in _blocks(job):
        mean = block.means[0]
        since = max(_disturbances(job, mean.time), default=0)
        has_lost_rounding = since and job.plan.is_compressed  # its errors cancel only in the sum of all learners
        if has_lost_rounding or job.plan.has_slow_links or not _has_everybody(job, mean):
            continue
        for number, update in enumerate(history.updates):
            if since < update.time < block.before.time:
                count = len(mean.inputs) * block.inside.model.shares[number]
                yield abs(count - 1) < 0.01, f"batch {number} counts {count:.2f} times at step {block.inside.step}"


@invariant
def weights_are_only_averaged(job):
    """Whatever happens, a weight that is equal on all learners stays so, and only a diverged learner has wild ones."""
    models = [(saved.path.name, saved.model) for saved in job.history.checkpoints]
    blocks = [block for block in _blocks(job) if block.is_first or _has_healthy_member(block.means[0])]
    models += [(f"the mean of step {block.inside.step}", block.inside.model) for block in blocks]
    for script in job.scripts:
        steps = [step for step in script.steps if not (script.diverged_at and step.after.model.has_diverged)]
        models += [(f"{script} at step {step.after.step}", step.after.model) for step in steps]
    for name, model in models:
        is_kept = model.drift < (0.2 if job.plan.is_compressed else 1e-4)
        yield is_kept, f"{name}: weights without a gradient have moved by {model.drift:.2%}"
        yield model.error < 1.5, f"{name} has {model.error:.0%} of the initial error"


@invariant
def learners_keep_their_training(job):
    """A running learner applies every update and keeps its weights, unless it is far behind, or has diverged."""
    for script in job.scripts:
        for count, step in enumerate(script.steps):
            if not _has_new_weights(job, script, step):
                yield step.number is not None, f"{script} leaves out its update of step {step.index}"
            elif count and not script.diverged_at and step.before.run == step.after.run:
                earlier = script.steps[max(0, count - 2)].before  # an absence is noticed in the step after it
                furthest = max(each.after.step for each in _steps(job) if each.after.time <= step.after.time)
                yield furthest >= earlier.step + FAR_BEHIND, f"{script} loses its weights at step {step.index}"


@invariant
def learners_mix(job):
    """Before and after the faults, a learner that has partners passes its batches on."""
    for script in () if job.plan.is_compressed else job.scripts:  # which exchanges only a share of the weights
        for start in range(len(script.steps) - MIXING_STEPS + 1):
            first, *later = script.steps[start : start + MIXING_STEPS]
            if later[-1].after.time > job.first_fault_at and first.before.time < job.faults_end_at:
                continue
            if max(_disturbances(job, later[-1].after.time), default=0) > first.before.time:  # a copy has it already
                continue
            active = [each for each in job.history.updates if first.after.time < each.time < later[-1].before.time]
            is_linked = all(_is_linked_at_both_ends(job, script, step) for step in later)
            has_partners = is_linked and len(active) > MIXING_STEPS + 3 * job.plan.places
            if has_partners and first.number is not None:
                kept = min(step.after.model.shares[first.number] for step in later)
                yield kept < 0.9, f"{script} averages with nobody after step {first.index}"


@invariant
def steps_count_batches(job):
    """Until the first fault, the job's step is the number of all batches, divided by the number of places."""
    plan = job.plan
    for block in _blocks(job):
        if block.inside.time < job.first_fault_at and not plan.cannot_save:
            training, step = block.inside.model.training, block.inside.step
            surplus = AGING if plan.is_asynchronous else 0  # the others' counts are on their way
            yield step - 0.5 < training < step + surplus + 0.5, f"step {step} has {training:.1f} steps of training"


# 6. Nothing goes back


@invariant
def steps_never_go_back(job):
    for script in job.scripts:
        for step in script.steps:
            before, after = step.before.step, step.after.step
            yield before <= step.index <= after, f"{script} goes from step {before} to {after}"


@invariant
def checkpoints_never_go_back(job):
    """Neither a folder's newest checkpoint goes back, nor its newest mean. Each holds what its writer had."""
    for listings in job.history.listings.values():
        for with_local in (False, True):
            counts = ([each.batches for each in files if with_local or not each.is_local] for files in listings)
            for before, after in pairwise(max(each, default=0) for each in counts):
                yield after >= before, f"the newest checkpoint goes from {before} batches to {after}"
    for saved in job.history.checkpoints:
        yield saved.model.equals(saved.state.model) and saved.step == saved.state.step, f"{saved.path.name} is wrong"


@invariant
def checkpoints_are_saved_when_due(job):
    """Every disk gets the periodic ones before the first fault, and a signal takes effect only after a save."""
    plan, checkpoints = job.plan, job.history.checkpoints
    if plan.cannot_save:
        return
    undisturbed = [step.index for step in _steps(job) if step.after.time < job.first_fault_at - 1]
    for due in range(plan.checkpoint_every, min(max(undisturbed, default=0), plan.steps - 1), plan.checkpoint_every):
        for folder in {script.folder for script in job.scripts}:
            steps = [each.step for each in checkpoints if each.path.parent == folder]
            is_saved = due in steps or (plan.is_asynchronous and any(step > due for step in steps))
            yield is_saved, f"step {due} is not saved, but {steps}"
    for time, fault, script in job.strikes if len(job.strikes) == 1 else ():
        steps = [step.after.step for step in script.steps if step.after.time < time]
        if fault.kind in ("SIGTERM", "SIGUSR1", "preemption") and steps and script.process.ended_at:
            saved = max((each.step for each in checkpoints if each.time <= script.process.ended_at), default=0)
            yield saved >= min(steps[-1], plan.steps), f"{script} ends by a signal at step {steps[-1]} without a save"


@invariant
def jobs_resume_from_the_newest_checkpoint(job):
    for script, files, state in job.history.resumes:
        if any(saved.batches for saved in files):  # a checkpoint of step 0 holds nothing to resume
            newest = max(files, key=lambda saved: (saved.batches, not saved.is_local))
            oldest_step = newest.step - FAR_BEHIND * newest.is_local  # it prefers its own file of a local checkpoint
            yield state and state.step >= oldest_step, f"{script} does not load {newest.path.name}"
    for join in {join.run: join for join in reversed(job.history.joins)}.values():
        if any(join.ready):
            yield join.step >= max(join.ready), f"the job begins at step {join.step}, and others have {join.ready}"


# 7. Joining


@invariant
def replacements_are_whole(job):
    """A learner that joins or resumes has the weights, buffers and optimizer state of its source."""
    from_local_files = {each.script for each in job.history.resumes if any(file.is_local for file in each.files)}
    for script in job.scripts:
        if not (script.entry and script.entry.step):
            continue
        own, loads = script.entry, script.witness.loads
        sources = [given for given, loaded in loads if loaded.time <= own.time and given.step >= own.step - FAR_BEHIND]
        if not job.plan.has_slow_links:  # over which weights are rounded, and the optimizer's state is built anew
            sources = [given for given in sources if given.moments == own.moments]
            if script not in from_local_files:  # which may be averaged
                sources = [given for given in sources if given.buffer == own.buffer and given.model.equals(own.model)]
        yield sources, f"{script} begins at step {own.step} with a state that nobody had"
        for given, loaded in loads:
            yield loaded.batches == given.batches, f"{script} counts {loaded.batches} of {given.batches} batches"


@invariant
def registered_state_follows_the_job(job):
    """An asynchronous scheduler may miss a jump to a stop, where the library cannot tell that it counts steps."""
    periods = job.plan.checkpoint_every, job.plan.evaluate_every
    jumps = [step for step in _steps(job) if any(step.after.step % period == 0 for period in periods)]
    for script in job.scripts:
        for step in script.steps:
            where = f"in step {step.index}, {script} has"
            yield step.registered_step == step.index, f"{where} the registered state of step {step.registered_step}"
            missed = sum(max(0, each.after.step - each.index - 1) for each in jumps if each.index < step.index)
            yield 0 <= step.index - step.scheduled_step <= missed, f"{where} the schedule of {step.scheduled_step}"
            yield math.isclose(step.rate, schedule(step.scheduled_step)), f"{where} another rate than its scheduler"


@invariant
def data_is_read_on(job):
    """A learner reads its data in order, and a replacement continues where its place has got to."""
    plan, per_step = job.plan, job.plan.accumulate or 1
    for script in job.scripts:
        for previous, step in pairwise([None, *script.steps]):
            if plan.data == "epochs":
                position = step.before.step % plan.evaluate_every
                first, last = (0, math.inf) if plan.is_asynchronous else (position, position)
            elif previous and (plan.is_asynchronous or plan.data == "stream"):
                first = previous.samples[-1] + 1
                may_seek = plan.data != "stream" and _predecessors(job, script)  # whose count may arrive late
                last = math.inf if may_seek else first
            elif plan.is_asynchronous:
                first, last = _bounds_of_first_sample(job, script)
                if plan.data == "loader" and any(second.samples[0] > first for second in script.steps[1:2]):
                    first = 0  # it repeats one batch if its donor has stalled, and then seeks
            else:
                steps = [step.before.step, *([] if previous else _kept_checkpoints(job, step.before.step))]
                first, last = min(steps) * per_step, max(steps) * per_step
            start = step.samples[0]
            is_right = first <= start <= last and step.samples == list(range(start, start + per_step))
            yield is_right, f"{script} reads {step.samples} at step {step.before.step}, and not from {first} to {last}"


@invariant
def joining_sets_nothing_back(job):
    """A learner that joins has weights at least as good as the worst that the job had a few steps earlier."""
    for script in job.scripts:
        copies = [each.state.time for each in job.history.handovers if each.script is script and each.has_weights]
        for count, step in enumerate(script.steps):
            is_new = not count and step.index > 0
            is_back = step.index > step.before.step and not job.plan.is_asynchronous
            if not (step.linked and (is_new or is_back)):
                continue
            is_copy = is_new and any(time <= step.after.time for time in copies) and not job.plan.has_slow_links
            time, age = step.before.time, AGING + (0 if is_copy else FAR_BEHIND)
            current = [state.step for other in step.linked for state in _states_around(job, other, time, time)]
            oldest_step = min([step.index, *current]) - age
            states = [state for other in job.scripts if other is not script for state in _states(job, other)]
            recent = [each for each in states if each.step >= oldest_step and each.time <= step.after.time]
            if oldest_step > 0 and recent:
                own, least = step.after.model.training, min(state.model.training for state in recent)
                yield own > least - 1, f"{script} joins with {own:.1f} steps of training, and others have {least:.1f}"


@invariant
def averaging_sets_nothing_back(job):
    """A step leaves a learner with no less training than it or another learner had."""
    for script in () if job.plan.has_slow_links else job.scripts:
        for previous, step in pairwise(script.steps):
            own, before = step.after.model.training, previous.after.model.training
            levels = [before]
            for other in job.scripts if own < before else ():
                states = _states_around(job, other, previous.before.time - IN_FLIGHT_SECONDS, step.after.time)
                levels += [s.model.training for s in states if other is not script or s.time < step.before.time]
            overshoot = (max(levels) - min(levels)) / 2 * job.plan.is_asynchronous  # its averages may overlap
            yield own > min(levels) - overshoot - 1, f"{script} falls from {before:.1f} steps of training to {own:.1f}"


# 8. Healthy hosts


@invariant
def healthy_hosts_train(job):
    """A new learner that the job can reach takes a step soon, unless the job has ended by then."""
    limit = CONNECTING_SECONDS + JOINING_STEPS * SLOWDOWN * max(job.plan.step_seconds)
    limit += JOINING_MODELS * job.plan.seconds_per_model
    for script in job.scripts[job.plan.places :]:
        since = max(script.started_at, job.faults_end_at)
        until = script.steps[0].after.time if script.steps else script.process.ended_at or now()
        for other in job.scripts:
            if times := [step.after.time for step in other.steps if since <= step.after.time <= until]:
                seconds = times[-1] - times[0]
                yield seconds <= limit, f"{script} is left out, while others train for {seconds:.0f} s"
    for script in job.scripts:
        broken = [step for step in script.steps if step.after.model.has_diverged]
        if broken:
            yield len(broken) <= JOINING_STEPS, f"{script} takes {len(broken)} steps with diverged weights"


# 9. Bad weights


@invariant
def bad_weights_stay_out(job):
    """Until it has received good weights, such a learner is no partner, no donor, and no part of what is written."""
    history = job.history
    for script in job.scripts:
        uses = [(use.time, f"a {use.role}") for use in history.uses if use.script is script]
        uses += [(saved.state.time, "saved") for saved in history.checkpoints if saved.is_local and saved.by is script]
        means = [block.means[0] for block in _blocks(job) if block.is_first]
        uses += [(mean.time, "in the result") for mean in means if script in mean.inputs]
        for start, end in _times_with_bad_weights(job, script):
            roles = sorted({role for time, role in uses if start.time < time < end})
            report = f"{script} has {start.model.training:.0f} steps of training at step {start.step}"
            yield not roles, f"{report} and the error {start.model.error:.2f}, but is {' and '.join(roles)}"
        for block in script.blocks:
            if block.is_first and list(block.means[0].inputs) == [script] and _lacks_an_average(job, script, block):
                training = block.inside.model.training
                yield False, f"{script} writes step {block.inside.step} with {training:.0f} steps of its own training"


def _lacks_an_average(job, script, block):
    """Return whether a step has taken a learner far beyond its training, and only its own updates have followed."""
    steps = [step for step in script.steps if step.after.time <= block.before.time]
    for updates, step in enumerate(reversed(steps)):
        if _missed(step) > FAR_BEHIND + AGING and not job.plan.is_compressed:
            return abs(block.inside.model.training - step.after.model.training - updates) < 0.01
    return False


def _missed(step):
    """Return by how many more steps a learner is ahead of its training after this step than before it."""
    lead_before = max(0, step.before.step - step.before.model.training)
    return step.after.step - step.after.model.training - lead_before


def _times_with_bad_weights(job, script):
    """Yield a state with bad weights, and when they were replaced. It reads the weights, and not the library's verdict.

    Weights are outdated if one step has taken their learner far beyond their training, unless it has trained apart.
    """
    handovers = [each for each in job.history.handovers if each.script is script]
    repairs = [each.state.time for each in handovers if each.has_weights]
    means = [mean.time for mean in job.history.means if mean.script is script and script not in mean.inputs]
    for step in script.steps:
        before, after = step.before, step.after
        is_apart = any(each.keeps_exchanges and before.time <= each.state.time <= after.time for each in handovers)
        is_exempt = is_apart or job.plan.is_compressed or _has_new_weights(job, script, step)
        if after.model.has_diverged:
            yield after, min((time for time in repairs if time > after.time), default=math.inf)
        elif _missed(step) > FAR_BEHIND + AGING and not is_exempt:
            yield after, min((time for time in repairs + means if time > after.time), default=math.inf)


# What the invariants share


def _steps(job):
    return [step for script in job.scripts for step in script.steps]


def _blocks(job):
    return sorted((block for script in job.scripts for block in script.blocks), key=lambda block: block.inside.time)


def _final_block(job):
    """Return the block that had written the final model when the job succeeded, if there is one."""
    written = [block for block in _blocks(job) if block.written_at and block.written_at < (job.succeeded_at or 0)]
    return next((block for block in reversed(written) if block.furthest >= job.plan.steps), None)


def _states(job, script):
    states = [each.state for each in job.history.handovers if each.script is script]
    return sorted(filter(None, [script.entry, *states, *(each.after for each in script.steps)]), key=lambda s: s.time)


def _states_around(job, script, start, end):
    """Return a learner's states in this time, with the two before and the one after, if it was running."""
    if script.started_at > end or (script.process.ended_at or now()) < start:
        return []
    states = _states(job, script)
    first, last = sum(state.time < start for state in states), sum(state.time <= end for state in states)
    return states[max(0, first - 2) : last + 1]


def _has_new_weights(job, script, step):
    handovers = (each for each in job.history.handovers if each.script is script and each.has_weights)
    return any(step.before.time <= each.state.time <= step.after.time for each in handovers)


def _is_linked_at_both_ends(job, script, step):
    """Return whether a step had a partner. After a one-sided reset, one end still counts on a link that is gone."""
    changes = [each for each in job.history.link_changes if each.other is script and each.time <= step.after.time]
    is_up_at = {each.script: each.is_up for each in changes}
    return any(is_up_at.get(other, True) for other in step.linked)


def _disturbances(job, until):
    """Return the times at which the sum of the learners' weights may have changed by more than an update.

    That is when a learner dies or takes over a state, and in a synchronous job also when a link breaks.
    """
    history = job.history
    times = [script.process.ended_at for script in job.scripts if script.process.ended_at]
    times += [script.entry.time for script in job.scripts if script.entry and script.entry.step]
    times += [mean.time for mean in history.means if mean.script not in mean.inputs]  # it may keep that mean
    for time, _, other, is_up in history.link_changes:
        if other and not is_up and not (job.plan.is_asynchronous and other.is_alive_at(time)):
            times.append(time)
    for script, state, _, keeps_exchanges in history.handovers:
        has_begun = state.step or state.model.training  # an asynchronous job has batches before its first step ends
        if has_begun and state.time < until and not keeps_exchanges:
            times.append(state.time)
            if script.steps and script.steps[0].after.time < state.time:  # its last request may still be answered
                times.append(min(until, max(state.time, job.faults_end_at) + IN_FLIGHT_SECONDS))
    return [time for time in times if time <= until]


def _have_failed_beside(scripts, block):
    """Return whether all these learners had failed before a block began, and one of them on its host."""
    processes = [script.process for script in scripts]
    has_failed = (each.returncode and each.ended_at < block.inside.time for each in processes)
    return all(has_failed) and block.process.host in {each.host for each in processes}


def _has_healthy_member(mean):
    return not all(script.has_diverged_by(mean.time) for script in mean.members)


def _has_everybody(job, mean):
    """Return whether all living learners that have trained count in a mean, and were linked while they waited."""
    joined = {join.script for join in job.history.joins if join.time < mean.time}
    if {script for script in joined if script.is_alive_at(mean.time)} != mean.inputs.keys():
        return False
    began_at = min(max([0, *(s.time for s in _states(job, each) if s.time <= mean.time)]) for each in mean.members)
    changes = (each for each in job.history.link_changes if {each.script, each.other} <= mean.members)
    return not any(began_at < each.time < mean.time for each in changes)


def _predecessors(job, script):
    others = (other for other in job.scripts if other is not script and other.entry)
    return [other for other in others if other.membership.place == script.membership.place]


def _kept_checkpoints(job, step):
    """Return the steps of the checkpoints whose weights, and so whose place in the data, learners took to `step`."""
    copies = [each for each in job.history.handovers if each.has_weights]
    return [
        state.step
        for script, _, state in job.history.resumes
        if state and script.entry and script.entry.step == step
        if not any(each.script is script and each.state.time <= script.entry.time for each in copies)
    ]


def _bounds_of_first_sample(job, script):
    """An asynchronous replacement skips no sample, and repeats hardly any that its weights were trained on."""
    per_step, entry = job.plan.accumulate or 1, script.entry
    steps = [step for other in _predecessors(job, script) for step in other.steps if step.before.time < entry.time]
    threshold = 0.1 if job.plan.is_compressed else 0.01
    held = sum(step.number is not None and entry.model.shares[step.number] > threshold for step in steps)
    return (held - AGING) * per_step, (len(steps) + len(_predecessors(job, script))) * per_step
