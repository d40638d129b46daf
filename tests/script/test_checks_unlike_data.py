"""The check for unlike data, on a model of one learner's distance from the others. `ordinary/messages.py` has a job."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from horovod_dpsgd.script.checks import unlike_data
from horovod_dpsgd.topology import Matching, lazy


def run(steps, pull=0.0, momentum=0.9, strength=1.0, has_idle_peers=False):
    """Trains with gradients of noise plus `pull`, and returns how many samples the check has read."""
    noise = torch.Generator().manual_seed(0)
    distance = torch.zeros(32)
    velocity = torch.zeros(32)
    algorithm = SimpleNamespace(
        step=0,
        settings=SimpleNamespace(compression_ratio=None),
        parameters=SimpleNamespace(parameters=[distance]),
        optimizer=SimpleNamespace(param_groups=[{"momentum": momentum}]),
        topology=lazy(Matching(2), 1, strength),
    )
    check = unlike_data.UnlikeDataCheck(algorithm, lambda: has_idle_peers)
    check.note_new_exchange()
    check._sample = Mock(copy=Mock(side_effect=distance.clone))
    for gradient in torch.randn(steps, 32, generator=noise) + pull:
        check.before_average()
        distance *= 1 - strength / 2
        check.before_update()
        distance -= velocity.mul_(momentum).add_(gradient)
        check.end_step()
    check.finish()
    return check._sample.copy.call_count


@pytest.mark.parametrize(("steps", "warnings"), [(119, 0), (130, 1), (160, 1), (800, 1)])
def test_a_steady_pull_is_named_once(caplog, steps, warnings):
    run(steps, pull=0.5)
    assert caplog.text.count("batches keep pulling") == warnings


@pytest.mark.parametrize("options", [{"momentum": 0.995}, {"strength": 0.01}, {"pull": 1, "has_idle_peers": True}])
def test_other_reasons_for_a_steady_direction_get_no_warning(caplog, options):
    run(800, **options)
    assert not caplog.text


def test_noise_gets_no_warning_and_is_measured_ever_more_rarely(caplog):
    assert run(2500) == 3 * 160 * 2
    assert not caplog.text


def test_noise_in_few_directions_is_not_taken_for_a_pull():
    noise = torch.Generator().manual_seed(0)
    sums = torch.randn(500, unlike_data.WINDOWS, 3, generator=noise) @ torch.randn(3, 64, generator=noise)
    assert not any(map(unlike_data.keeps_direction, sums))
