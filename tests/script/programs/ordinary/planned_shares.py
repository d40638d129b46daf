"""With Adam, `compression=N` averages the tensors with large gradients more often."""

from __future__ import annotations

import copy

import torch
from ordinary.common import learners

import horovod_dpsgd as dpsgd
from tests.support.forms import IS_LONG
from tests.support.unlike_tensors import UnlikeTensors

RANK = learners.rank


def started(model: UnlikeTensors | None = None, **options) -> tuple[UnlikeTensors, dpsgd.DecentralizedOptimizer]:
    model = model or UnlikeTensors()
    adam = torch.optim.AdamW(model.parameters(), lr=1e-3)
    return model, dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=False, **{"compression": 64} | options)


def plan_of(optimizer: dpsgd.DecentralizedOptimizer) -> list[float] | None:
    """Returns the urgencies, which must be the same on all learners."""
    plans = learners.gather(optimizer.algorithm.exchange.codec.urgencies)
    assert all(plan == plans[0] for plan in plans)
    return plans[0]


def check_tensors_with_large_gradients_stay_closer_for_the_same_bytes() -> None:
    model, optimizer = started()
    nbytes = optimizer.algorithm.exchange.codec.nbytes
    model.train_steps(optimizer, range(14), RANK)
    assert model.urgent_over_others(learners) < 0.5
    assert optimizer.algorithm.exchange.codec.nbytes == nbytes <= model.table().nbytes / 64
    optimizer.close()


def check_resuming_is_exact_before_and_after_a_report_and_a_plan() -> None:
    for options in [{}, *IS_LONG * [{"topology": "doubling"}, {"mix_after_update": True}]]:
        expect_exact_resumes((3, 4, 5), end=7, **options)
    expect_exact_resumes((3,), end=6, local_steps=2, mixing_delay=1)


def expect_exact_resumes(saved: tuple[int, ...], end: int, **options) -> None:
    model, optimizer = started(**options)
    states = {}
    for step in range(end):
        if step in saved:
            states[step] = copy.deepcopy(optimizer.state_dict())
        model.urgent = [step]  # so that each plan differs from the last
        model.train_steps(optimizer, [step], RANK)
    weights = model.table()
    for first, state in states.items():  # into the same optimizer, which has a later plan
        optimizer.load_state_dict(state)
        for step in range(first, end):
            model.urgent = [step]
            model.train_steps(optimizer, [step], RANK)
        assert torch.equal(model.table(), weights), (options, first)
    assert plan_of(optimizer)
    optimizer.close()


def check_a_state_of_format_20_keeps_its_even_shares_also_when_it_is_saved_again() -> None:
    model, optimizer = started()
    model.train_steps(optimizer, [0], RANK)
    state = copy.deepcopy(optimizer.state_dict())
    state["decentralized"]["format"] = 20
    for key in ("movement", "urgencies", "distances", "gradient_sizes", "rounds_as_format_20"):
        del state["decentralized"][key]
    for loads in (True, True, RANK == 0):
        optimizer.close()
        model, optimizer = started()
        if loads:
            optimizer.load_state_dict(state)
        model.train_steps(optimizer, range(3), RANK)
        assert plan_of(optimizer) is None
        state = copy.deepcopy(optimizer.state_dict())
    optimizer.close()


def check_learners_that_load_the_plans_of_different_runs_make_a_new_one() -> None:
    model, optimizer = started()
    model.train_steps(optimizer, range(3), RANK)
    state = copy.deepcopy(optimizer.state_dict())
    if RANK == 1:
        state["decentralized"]["urgencies"].reverse()
    optimizer.load_state_dict(state)
    model.train_steps(optimizer, range(3), RANK)
    assert plan_of(optimizer)
    optimizer.close()


def check_a_learner_that_skips_the_step_of_a_report_or_of_a_plan_gets_the_plan() -> None:
    """Learners meet after every batch, as for a logged loss, and so before a skipped step is made up for."""
    model, optimizer = started(stall_timeout=20)
    for step in range(6):
        optimizer.zero_grad()
        model(step, RANK).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        if RANK != 1 or step not in (3, 4):
            optimizer.step()
        learners.barrier()
    assert optimizer.steps_taken == 6 and plan_of(optimizer)
    optimizer.close()


def check_a_learner_without_batches_follows_the_plans_of_the_others() -> None:
    model, optimizer = started()
    model.train_steps(optimizer, range(1), RANK)
    model.urgent = [9]
    model.train_steps(optimizer, range(1, 1 if RANK == 0 else 6), RANK)
    optimizer.join()
    plan = plan_of(optimizer)
    assert plan.index(max(plan)) == 9
    optimizer.close()


def check_an_unfrozen_layer_gets_its_share_and_the_others_are_averaged_at_once() -> None:
    model = UnlikeTensors()
    model.urgent = [0]
    model[0].requires_grad_(False)
    model, optimizer = started(model, compression=32, topology="ring")
    model.train_steps(optimizer, range(5), RANK)
    model[0].requires_grad_(True)
    expect_to_average_at_once(model, optimizer)
    model.train_steps(optimizer, range(5, 17), RANK)
    assert model.urgent_over_others(learners) < 0.6
    optimizer.close()


def check_a_resume_with_another_compression_averages_at_once() -> None:
    model, optimizer = started(compression=256, topology="ring")
    model.train_steps(optimizer, range(7), RANK)
    state = copy.deepcopy(optimizer.state_dict())
    optimizer.close()
    model, optimizer = started(compression=4, topology="ring")
    optimizer.load_state_dict(state)
    expect_to_average_at_once(model, optimizer)
    optimizer.close()


def expect_to_average_at_once(model: UnlikeTensors, optimizer: dpsgd.DecentralizedOptimizer) -> None:
    """One step without gradients must remove over half of what an exact average of its share would."""
    before = model.distances(learners).square().sum()
    optimizer.zero_grad()
    optimizer.step()
    removed = 1 - model.distances(learners).square().sum() / before
    assert removed > 0.5 * optimizer.algorithm.exchange.codec.fraction, removed


def check_a_group_that_the_script_removes_gets_the_smallest_share() -> None:
    model = UnlikeTensors()
    model.urgent = [0, 23]
    adam = torch.optim.AdamW([{"params": model[:12]}, {"params": model[12:]}], lr=1e-3)
    optimizer = dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=True, compression=64)
    model.train_steps(optimizer, range(2), RANK)
    del optimizer.param_groups[0]
    model.train_steps(optimizer, range(2, 6), RANK)
    plan = plan_of(optimizer)
    assert plan[:12] == [0] * 12 and plan.index(max(plan)) == 23
    optimizer.close()


def check_the_gradients_of_a_closure_are_measured_too() -> None:
    class OtherAdam(torch.optim.AdamW):
        """May call its closure several times, for all that the library knows."""

    model = UnlikeTensors()
    model.urgent = [7]
    optimizer = dpsgd.DecentralizedOptimizer(
        OtherAdam(model.parameters()), model, rescale_updates=False, compression=64
    )
    for step in range(3):
        optimizer.zero_grad()
        optimizer.step(lambda step=step: model(step, RANK).backward())
    plan = plan_of(optimizer)
    assert plan.index(max(plan)) == 7
    optimizer.close()


def check_weights_that_are_swapped_from_a_later_step_on_are_published_after_that() -> None:
    """The gradients do not depend on the weights, so only the steps before the swaps are noticed can differ."""
    distances = []
    for first_swap in (4, 99):
        model, optimizer = started(compression=4)
        for step in range(16):
            real = [p.detach().clone() for p in model]
            if step >= first_swap:
                torch._foreach_zero_([p.data for p in model])
            optimizer.zero_grad()
            model(step, RANK).backward()
            torch._foreach_copy_([p.data for p in model], real)
            optimizer.step()
        assert optimizer.participant.timing.is_late == (first_swap == 4)
        distances.append(model.distances(learners).mean())
        optimizer.close()
    assert distances[0] < 1.5 * distances[1], distances
