"""What a run makes of the measurements of its link, which are given here."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from horovod_dpsgd.algorithms.traffic import codec_trial, link_fit
from horovod_dpsgd.gossip.codecs.signs import SignCodec
from horovod_dpsgd.gossip.transports import link_trial
from horovod_dpsgd.gossip.transports.link_trial import Link
from horovod_dpsgd.job.placement import Placement
from horovod_dpsgd.training import link_choice
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.recipe import Recipe

WEIGHTS = 10**6


class Job(Placement):
    def gather(self, own):
        return [own] * self.size


@pytest.fixture
def run_on(monkeypatch, tmp_path):
    def run(node_of, *seconds, optimizer="adam"):
        """Returns a run's state and algorithm. In each measurement, one model takes the next of these seconds."""
        links = [Link(0, 4 * WEIGHTS / each) for each in seconds]
        monkeypatch.setattr(link_trial, "measure", mock.Mock(side_effect=links))
        monkeypatch.setattr(codec_trial, "measure", lambda _: link_fit.FREE)
        monkeypatch.setattr("horovod_dpsgd.algorithms.traffic.link_choice.LONGEST_PAUSE", 0)
        recipe = Recipe(task="", model="", topology="auto", optimizer=optimizer, lr=1, batch_size=60, max_steps=1)
        topology_choice.settle(recipe, torch.nn.Linear(1000, 1000, device="meta"), node_of)
        job = Job(0, node_of, tuple(map(str, node_of)))
        ranks = recipe.ranks_per_learner or 1
        algorithm = mock.Mock(counterparts=Placement(0, node_of[::ranks], ()))
        algorithm.topology.name = recipe.topology
        algorithm.settings.mixing_delay = 0
        algorithm.part.numel = WEIGHTS // ranks
        state = SimpleNamespace(recipe=recipe, learners=job, folder=tmp_path, task=mock.Mock(), log=mock.Mock())
        state.disks = SimpleNamespace(is_keeper=True)
        return state, algorithm

    return run


@pytest.mark.parametrize(
    ("node_of", "seconds", "is_warmed_up", "pin"),
    [
        ((0, 1), [0.9], True, "--topology matching"),
        ((0, 1), [0.01], False, "--topology matching"),
        ((0, 1), [0.9], False, "--set compression=32"),
        ((0, 1), [200, 3, 200], True, "--set compression=7"),
        ((0, 0, 1), [10] * 3, True, "--set compression=16"),
        ((0, 0, 1, 1, 2), [10] * 3, True, "--set compression=32"),  # two ranks of a host may send a model each
        ((0, 0, 1, 1), [200, 0.1], True, "--set compression=7"),
        ((0, 0, 0, 0, 1, 1), [10] * 3, True, "--set compression=16"),
    ],
)
def test_the_best_measurement_decides(run_on, node_of, seconds, is_warmed_up, pin):
    state, algorithm = run_on(node_of, *seconds)
    link_choice.fit(state, algorithm, 1.0, is_warmed_up)
    assert state.log.say.call_args.args[0].endswith(f"({pin} pins it)")
    assert not topology_choice.depends_on_link(state.recipe, state.learners)


@pytest.mark.parametrize(("seconds", "is_warmed_up", "compression"), [([0.1], False, 4), ([10] * 3, True, 16)])
def test_the_ranks_of_a_host_divide_one_message_under_sgd(run_on, seconds, is_warmed_up, compression):
    state, algorithm = run_on((0, 0, 0, 1, 1), *seconds, optimizer="sgd")
    link_choice.fit(state, algorithm, 1.0, is_warmed_up)
    assert state.log.say.call_args.args[0].endswith(
        f"(--topology hierarchical --set compression={compression} pins it)"
    )


def test_a_review_knows_that_signs_send_at_most_a_thirtieth(run_on):
    state, algorithm = run_on((0, 1), 60, 60, 60, 3)
    algorithm.exchange.codec = mock.Mock(SignCodec)
    link_choice.fit(state, algorithm, 1.0, is_warmed_up=True)
    assert state.recipe.compression == 64 and not link_choice.review(state, algorithm, 1.0)


def test_a_review_names_far_less_compression_and_changes_nothing(run_on):
    state, algorithm = run_on((0, 1), 200, 200, 200, 100, 3)
    link_choice.fit(state, algorithm, 1.0, is_warmed_up=True)
    assert link_choice.can_compress_far_less(state)
    assert not link_choice.review(state, algorithm, 1.0)
    assert link_choice.review(state, algorithm, 1.0)
    assert state.log.say.call_args.args[0].endswith("--set compression=7")
    assert state.recipe.compression == 256
    topology_choice.pin_compression(state.recipe)
    assert not link_choice.can_compress_far_less(state)
