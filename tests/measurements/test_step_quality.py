"""The simulated methods, the tuning and the measure of `benchmarks.measurements.step_quality`."""

import itertools
import json
import math
from dataclasses import asdict, replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from benchmarks.measurements.step_quality import __main__ as command
from benchmarks.measurements.step_quality import results as stored_runs
from benchmarks.measurements.step_quality.llama import TOKENS_AT_ONCE, Llama
from benchmarks.measurements.step_quality.training import RunSettings, make_settings, train

RUN = RunSettings("ddp", learners=1, width=64, batch=8, steps=16, seed=0, lr=0.016, beta_2=0.95)
VOCABULARY = 20


def counting_task():
    """Each token is its predecessor plus one."""
    tokens = (torch.arange(256)[:, None] + torch.arange(5)) % VOCABULARY
    return SimpleNamespace(
        classes=VOCABULARY,
        samples=len(tokens),
        train_batches=lambda batches: ((tokens[indices],) for indices in batches),
        shard_batches=lambda *_: [(tokens[:VOCABULARY],)],
    )


@pytest.mark.parametrize("method", command.NAMES)
def test_every_method_learns(method):
    run = replace(RUN, method=method, learners=1 if method == "ddp" else 2, outer_lr=0.7, outer_momentum=0.5)
    assert train(run, counting_task()) < math.log(VOCABULARY) / 2


@pytest.mark.parametrize(("method", "are_equal"), [("compressed", False), ("at-mean", True)])
def test_only_the_ablation_takes_all_gradients_at_the_same_weights(method, are_equal, monkeypatch):
    seen, gradients = [], Llama.gradients
    monkeypatch.setattr(Llama, "gradients", lambda *args: seen.append(args[1].clone()) or gradients(*args))
    train(replace(RUN, method=method, learners=2, steps=3), counting_task())
    assert torch.equal(*seen[2]) == are_equal


def test_stacked_learners_have_their_own_weights_and_see_no_later_tokens():
    llama = Llama(VOCABULARY, width=64)
    weights = torch.stack([llama.initial(seed) for seed in range(2)])
    tokens = torch.randint(VOCABULARY, (2, 3, 6), generator=torch.Generator().manual_seed(0))
    alone = [llama.loss(own[None], batch[None]) for own, batch in zip(weights, tokens, strict=True)]
    torch.testing.assert_close(llama.loss(weights, tokens), sum(alone) / 2)
    # What the last prediction adds to the sum of the losses must be a probability distribution over the last token
    prefix, endings = tokens[:1, :1, :4], torch.arange(VOCABULARY).view(-1, 1, 1, 1)
    sums = torch.stack([4 * llama.loss(5 * weights[:1], torch.cat([prefix, ending], 2)) for ending in endings])
    assert (3 * llama.loss(5 * weights[:1], prefix) - sums).exp().sum().item() == pytest.approx(1, abs=1e-3)


def test_gradients_in_blocks_of_tokens_are_those_of_each_learners_loss():
    llama = Llama(VOCABULARY, width=32)
    weights = torch.stack([5 * llama.initial(seed) for seed in range(2)]).requires_grad_()
    sequences = TOKENS_AT_ONCE // 2 + 1  # of five tokens, which makes two blocks and a part of a third
    tokens = torch.randint(VOCABULARY, (2, sequences, 6), generator=torch.Generator().manual_seed(0))
    (expected,) = torch.autograd.grad(2 * llama.loss(weights, tokens), weights)
    torch.testing.assert_close(llama.gradients(weights, tokens), expected)


@pytest.mark.parametrize(("learners", "period"), [(4, 24), (16, 30)])
def test_diloco_sends_the_bytes_of_compression_64(learners, period):
    run = replace(RUN, method="diloco", learners=learners, outer_lr=0.7, outer_momentum=0.5)
    assert make_settings(run).topology.local_steps == period


@pytest.mark.parametrize(("steps", "tuning_steps"), [(4000, 1000), (1200, 800), (300, 300)])
def test_tuning_walks_to_the_best_settings_on_shorter_runs_with_another_seed(steps, tuning_steps):
    def loss(run):
        assert (run.seed, run.steps) == (command.TUNING_SEED, tuning_steps)
        return abs(math.log(run.lr / 0.002)) + abs(run.beta_2 - 0.999)

    run = replace(RUN, steps=steps)
    assert command.tuned(run, SimpleNamespace(loss=loss)) == replace(run, lr=0.002, beta_2=0.999)


@pytest.fixture
def open_results(tmp_path, monkeypatch):
    """Opens runs.jsonl. The runs that are trained end at the losses 1, 2, 3 and so on."""
    losses = itertools.count(1)
    monkeypatch.setattr(stored_runs, "language_task", lambda *_, **__: SimpleNamespace(known_by=dict))
    monkeypatch.setattr(stored_runs, "train", lambda *_: next(losses))
    return partial(stored_runs.Results, tmp_path / "novels", tmp_path / "runs.jsonl")


def test_a_run_of_an_earlier_version_is_reused_only_on_request_and_then_named(tmp_path, open_results):
    stored = {key: value for key, value in asdict(RUN).items() if key != "width"}
    (tmp_path / "runs.jsonl").write_text(json.dumps(stored | {"text": "novels", "loss": 4.5, "commit": "abc"}) + "\n")
    results = open_results(reuses_older=True)
    assert [results.loss(replace(RUN, width=width)) for width in (64, 32)] == [4.5, 1]
    assert results.older_commits == {"ddp": {"abc"}}
    assert open_results().loss(RUN) == 2


def test_a_run_is_repeated_after_a_change_of_the_code_but_not_of_its_comments(tmp_path, monkeypatch, open_results):
    assert all(any(stored_runs.ROOT.glob(pattern)) for pattern in stored_runs.SOURCES)
    monkeypatch.setattr(stored_runs, "ROOT", tmp_path)
    (source := tmp_path / "horovod_dpsgd/topology.py").parent.mkdir()
    for code, loss in (("x = 1", 1), ('"""Text."""\nx = 1  # why', 1), ("x = 2", 2)):
        source.write_text(code)
        assert open_results().loss(RUN) == loss


def test_ddps_better_learning_rate_counts_on_long_runs():
    results = SimpleNamespace(loss=lambda run: 4 - 0.3 * math.log(run.steps / 4000) + (run.lr == RUN.lr))
    assert command.worth(4.0, replace(RUN, steps=4000), results) == pytest.approx(100)


@pytest.mark.parametrize("percentage", [4, 20, 60, 110])
def test_a_steps_worth_is_the_share_of_the_steps_in_which_ddp_reaches_the_loss(percentage):
    results = SimpleNamespace(loss=lambda run: 4 - 0.3 * math.log(run.steps / RUN.steps))
    assert command.worth(4 - 0.3 * math.log(percentage / 100), RUN, results) == pytest.approx(percentage)


def test_the_worth_of_each_of_ddps_own_losses_is_that_runs_length_also_if_the_curve_flattens():
    by_steps = {8: 4.6, 12: 4.4, 16: 4.35}  # shorter runs are not needed, and must not be trained
    results = SimpleNamespace(loss=lambda run: by_steps[run.steps])
    assert [round(command.worth(loss, RUN, results)) for loss in by_steps.values()] == [50, 75, 100]


@pytest.mark.parametrize(
    ("loss", "whole", "shorter"), [(4.0, 4.3, 4.2), (4.0, 4.2, 4.2), (4.0, 4.2, math.inf), (math.inf, 4.2, 4.3)]
)
def test_there_is_no_worth_if_a_run_has_diverged_or_more_steps_do_not_help_ddp(loss, whole, shorter):
    results = SimpleNamespace(loss=lambda run: whole if run.steps == RUN.steps else shorter + 0.75 - run.steps / 16)
    assert math.isnan(command.worth(loss, RUN, results))
