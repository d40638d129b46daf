"""Mistakes that one learner can show: a merged adapter, unscaling twice, and a second start after `break`."""

import math
from contextlib import closing
from itertools import repeat

import pytest
import torch
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.script.checks import frozen_base


def wrapped(model):
    return closing(dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model))


def adapted(dtype=torch.float32):
    torch.manual_seed(0)
    base = nn.Parameter(torch.randn(64, 64), requires_grad=False)
    return nn.ParameterDict({"base": base, "delta": torch.randn(64, 64) / 9}).to(dtype)


def test_a_small_base_is_restored():
    with wrapped(model := adapted()) as optimizer:
        with optimizer.averaged():
            model.base.data += model.delta
        optimizer.step()
    assert torch.equal(model.base, adapted().base)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_large_base_that_stays_merged_is_an_error_when_it_is_trained_again(monkeypatch, caplog, dtype):
    monkeypatch.setattr(frozen_base, "MAX_COPIED_BYTES", 0)
    with wrapped(model := adapted(dtype)) as optimizer:
        with optimizer.averaged():
            model.base.data += model.delta
            model.base.data -= model.delta
        with optimizer.averaged():
            model.base.data += model.delta
        assert "count twice" not in caplog.text
        with optimizer.averaged():
            assert "count twice" in caplog.text
        with pytest.raises(RuntimeError, match=r"frozen base \(base\) was changed inside averaged"):
            optimizer.step()
        model.load_state_dict(adapted(dtype).state_dict())
        optimizer.step()


def test_a_final_merge_is_left_out_of_the_checkpoint(monkeypatch, tmp_path):
    monkeypatch.setattr(frozen_base, "MAX_COPIED_BYTES", 0)
    for _start in range(2):
        base = nn.Parameter(torch.ones(80, 80), requires_grad=False)
        model = nn.ParameterDict({"base": base, "delta": torch.zeros(1)})
        with wrapped(model) as optimizer, optimizer.checkpointing(tmp_path, every=9):
            while optimizer.steps_taken < 1:
                (-1000 * model.delta).backward()
                optimizer.step()
            with optimizer.averaged():
                model.base.data += model.delta
        assert model.base.mean() == pytest.approx(2) and list(tmp_path.glob("checkpoint-*.pt"))


@pytest.mark.parametrize("limit", [0, 2**24])
@pytest.mark.parametrize("merge", [torch.Tensor.add_, torch.Tensor.add])
def test_a_base_stays_merged_if_its_adapter_is_removed(monkeypatch, tmp_path, caplog, limit, merge):
    monkeypatch.setattr(frozen_base, "MAX_COPIED_BYTES", limit)
    with wrapped(model := adapted()) as optimizer, optimizer.checkpointing(tmp_path, every=9), optimizer.averaged():
        model.base.data = merge(model.base.data, model.pop("delta").data)
    assert torch.equal(model.base, adapted().base + adapted().delta) and "has removed delta" in caplog.text


@pytest.mark.parametrize("limit", [0, 2**24])
def test_what_a_frameworks_hook_changes_in_the_base_lasts(monkeypatch, limit):
    monkeypatch.setattr(frozen_base, "MAX_COPIED_BYTES", limit)
    with wrapped(model := adapted()) as optimizer:
        mean = Mean()
        mean.optimizers.append(optimizer)
        with mean.on(keep_changes=True):
            model.base.data.zero_()
        optimizer.step()
    assert not model.base.any()


@pytest.mark.parametrize("unscaled", ["nothing", "wrapper", "member"])
@pytest.mark.parametrize("is_list", [False, True])
def test_gradients_are_unscaled_once(unscaled, is_list):
    model, scaler = nn.Linear(1, 1), torch.amp.GradScaler("cpu")
    members = [torch.optim.SGD([p]) for p in model.parameters()] if is_list else [torch.optim.SGD(model.parameters())]
    with closing(dpsgd.DecentralizedOptimizer(members, model)) as optimizer:
        scaler.scale(model(torch.ones(1))).backward()
        if unscaled != "nothing":
            scaler.unscale_(optimizer if unscaled == "wrapper" else members[-1])
        if unscaled == "member":
            with pytest.raises(RuntimeError, match="unscaled twice"):
                scaler.step(optimizer)
        else:
            scaler.step(optimizer)
        assert model.bias.grad == 1


def test_only_a_run_that_has_stopped_early_says_so(tmp_path, caplog):
    def has_warned(steps, stop=None):
        caplog.clear()
        with wrapped(nn.Linear(1, 1)) as optimizer, optimizer.checkpointing(tmp_path, every=2):
            for interval in optimizer.intervals(steps, range(9), every=2):
                for _ in interval:
                    optimizer.step()
                if optimizer.steps_taken == stop:
                    break
        return "had ended early" in caplog.text

    assert not has_warned(4, stop=4) and not has_warned(10, stop=6)
    assert has_warned(10) and not has_warned(12)


def saved_steps(folder):
    return [torch.load(path)["step"] for path in sorted(folder.glob("checkpoint-*.pt"))]


@pytest.mark.parametrize(("length", "kept"), [(99, [3, 10, 11]), (None, [3, 10, 11]), ("reached", [10, 11])])
def test_a_checkpoint_stays_if_the_script_may_have_stopped_early_with_it(tmp_path, length, kept):
    for stop in (3, 11):
        with wrapped(nn.Linear(1, 1)) as optimizer, optimizer.checkpointing(tmp_path, every=2):
            steps = optimizer.intervals(stop if length == "reached" else length, range(9), 1) if length else repeat([0])
            for interval in steps:
                for _ in interval:
                    optimizer.step()
                if optimizer.steps_taken == stop:
                    break
    assert saved_steps(tmp_path) == kept


def test_a_block_for_each_epoch_keeps_no_more_checkpoints(tmp_path):
    with wrapped(nn.Linear(1, 1)) as optimizer:
        for _ in range(5):
            with optimizer.checkpointing(tmp_path, every=100):
                optimizer.step()
    assert saved_steps(tmp_path) == [4, 5]


def test_the_best_model_is_a_mean_and_must_be_saved_somewhere(tmp_path):
    (tmp_path / "file").touch()
    with wrapped(nn.Linear(1, 1)) as optimizer:
        with pytest.raises(RuntimeError, match=r"inside `with optimizer.averaged"):
            optimizer.keep_best(tmp_path / "best.pt", 1)
        with optimizer.averaged():
            losses = [math.nan, 2, 2, torch.tensor(-1.0), 0]
            assert [optimizer.keep_best(tmp_path / "best.pt", loss) for loss in losses] == [0, 1, 0, 1, 0]
            with pytest.raises(MachineError, match="best model cannot be saved"):
                optimizer.keep_best(tmp_path / "file/best.pt", 1)
