"""`compression=N` on a model with small and large tensors, by each of the two codecs."""

from __future__ import annotations

import copy

import torch
from ordinary.common import learners

import horovod_dpsgd as dpsgd
from horovod_dpsgd.gossip.codecs.signs import SignCodec
from tests.support.forms import IS_LONG
from tests.support.unlike_tensors import UnlikeTensors

RANK = learners.rank
SIGNS = {"topology": "doubling", "compression": 128}


def started(model: UnlikeTensors | None = None, **options) -> tuple[UnlikeTensors, dpsgd.DecentralizedOptimizer]:
    model = model or UnlikeTensors()
    adam = torch.optim.AdamW(model.parameters(), lr=1e-3)
    return model, dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=False, **{"compression": 64} | options)


def check_small_tensors_stay_closer() -> None:
    for options in ({"compression": 64}, SIGNS):
        model, optimizer = started(**options)
        codec = optimizer.algorithm.exchange.codec
        assert isinstance(codec, SignCodec) == (options is SIGNS or learners.size == 2)
        model.train_steps(optimizer, range(14), RANK)
        assert model.small_over_large(learners) < 0.8, options
        assert codec.nbytes <= model.flat().nbytes / options["compression"]
        optimizer.close()


def check_resuming_is_exact() -> None:
    for options in [{}, SIGNS, *IS_LONG * [SIGNS | {"mix_after_update": True}, SIGNS | {"topology": "exponential"}]]:
        expect_exact_resumes((0, 1, 4), end=7, **options)
    expect_exact_resumes((2, 3), end=7, local_steps=2, mixing_delay=1, **SIGNS)


def expect_exact_resumes(saved: tuple[int, ...], end: int, **options) -> None:
    model, optimizer = started(**options)
    states = {}
    for step in range(end):
        if step in saved:
            states[step] = copy.deepcopy(optimizer.state_dict())
        model.train_steps(optimizer, [step], RANK)
    weights = model.flat()
    for first, state in states.items():  # into the same optimizer, which has later anchors
        optimizer.load_state_dict(state)
        model.train_steps(optimizer, range(first, end), RANK)
        assert torch.equal(model.flat(), weights), (options, first)
    optimizer.close()


def check_signs_keep_the_mean_if_a_learner_skips_steps_or_runs_out_of_batches() -> None:
    model, optimizer = started(stall_timeout=20, **SIGNS)
    for step in range(3 if RANK == 0 else 7):
        optimizer.zero_grad()
        model(step, RANK).backward()
        if RANK != 1 or step != 1:
            optimizer.step()
    optimizer.join()
    model.train_steps(optimizer, range(7, 10), RANK)
    expect_to_come_together(model, optimizer, steps=30)
    optimizer.close()


def check_signs_go_on_after_a_layer_is_unfrozen() -> None:
    model = UnlikeTensors()
    model[0].requires_grad_(False)
    model, optimizer = started(model, **SIGNS | {"compression": 16})
    model.train_steps(optimizer, range(5), RANK)
    model[0].requires_grad_(True)
    model.train_steps(optimizer, range(5, 8), RANK)
    expect_to_come_together(model, optimizer, steps=40)
    optimizer.close()


def check_signs_go_on_from_any_state() -> None:
    """From that of another compression or codec, and from one that only rank 0 loads."""
    for before, loads in (
        (SIGNS, True),
        (SIGNS | {"compression": "bfloat16"}, True),
        (SIGNS | {"compression": 16}, RANK == 0),
    ):
        model, optimizer = started(**before)
        model.train_steps(optimizer, range(5), RANK)
        state = copy.deepcopy(optimizer.state_dict())
        optimizer.close()
        model, optimizer = started(**SIGNS | {"compression": 16})
        if loads:
            optimizer.load_state_dict(state)
        model.train_steps(optimizer, range(5, 8), RANK)
        expect_to_come_together(model, optimizer, steps=40)
        optimizer.close()


def expect_to_come_together(model: UnlikeTensors, optimizer: dpsgd.DecentralizedOptimizer, steps: int) -> None:
    mean = learners.mean(model.flat())
    distances = model.distances(learners)
    optimizer.zero_grad()
    for _ in range(steps):
        optimizer.step()
    assert (model.distances(learners) < 0.5 * distances).all(), model.distances(learners) / distances
    torch.testing.assert_close(learners.mean(model.flat()), mean, rtol=0, atol=1e-6)


def check_four_bits_average_at_once_after_a_resume_with_another_compression() -> None:
    if learners.size == 2:  # they take signs
        return
    model, optimizer = started(compression=32, topology="ring")
    model.train_steps(optimizer, range(14), RANK)
    state = copy.deepcopy(optimizer.state_dict())
    optimizer.close()
    model, optimizer = started(compression=4, topology="ring")
    optimizer.load_state_dict(state)
    before = model.distances(learners).square().sum()
    optimizer.zero_grad()
    optimizer.step()
    assert model.distances(learners).square().sum() < 0.5 * before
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
