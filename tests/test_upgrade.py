"""Earlier pickles load, and a newer format is refused. tests/released/ has the states of earlier formats."""

import pickle
from contextlib import closing

import pytest
import torch
from conftest import error_line
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

import horovod_dpsgd as dpsgd
from horovod_dpsgd import upgrade
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.formats import FORMAT, check_known
from horovod_dpsgd.integrations.resuming import load_own
from horovod_dpsgd.training.storage.checkpoints import script_checkpoint

NEWER = {"state": {}, "decentralized": {"format": FORMAT + 1}}  # nothing else is known of such a state


@pytest.fixture
def optimizer():
    model = torch.nn.Linear(1, 1)
    with closing(dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model)) as result:
        yield result


@pytest.mark.parametrize("found", [0, "13", 13.0, True, None, FORMAT + 1])
def test_an_unknown_format_is_refused(found):
    assert "a.pt" in error_line(DataError, check_known, found, "a.pt")


def test_states_store_their_format_and_a_newer_one_is_refused(optimizer):
    assert optimizer.state_dict()["decentralized"]["format"] == optimizer.algorithm.state_dict()["format"] == FORMAT
    error_line(DataError, optimizer.load_state_dict, NEWER)
    error_line(DataError, optimizer.algorithm.load_state_dict, NEWER["decentralized"])
    error_line(DataError, load_own, [optimizer], [NEWER])


@pytest.mark.parametrize("name", ["checkpoint-000000000000.pt", "checkpoint-000000000009.pt", "learner-1-9.pt"])
def test_a_folder_with_a_newer_file_is_refused_and_left_unchanged(optimizer, tmp_path, name):
    with optimizer.checkpointing(tmp_path, every=5):
        optimizer.algorithm.model(torch.ones(1)).backward()
        optimizer.step()
    torch.save({"optimizer": NEWER}, tmp_path / name)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert name in error_line(DataError, optimizer.checkpointing(tmp_path, every=1, keep=1).__enter__)
    assert f"format {FORMAT + 1}" in error_line(DataError, script_checkpoint.find, [tmp_path], None, None)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_the_given_state_is_not_modified():
    old = {"rescaling": {"signal": {"pending": [torch.ones(2, 3)]}}, "outer": {}, "data_positions": {"width": 8}}
    before = repr(old)
    assert repr(upgrade.algorithm_state(old)) != before == repr(old)


def loaded_by_another_name(thing, name: str, old_name: str):
    """Return a copy of `thing` from a pickle that has `old_name` in place of `name`. Both are "MODULE NAME"."""
    new, old = (each.replace(" ", "\n").encode() for each in (name, old_name))
    stored = pickle.dumps(thing, protocol=2)  # as torch.save writes it
    assert new in stored
    return pickle.loads(stored.replace(new, old))


@pytest.mark.parametrize("module", ["optimizer", "wrapper"])
def test_an_optimizer_that_was_saved_whole_loads(optimizer, module):
    optimizer.param_groups[0]["lr"] = 0.25
    loaded = loaded_by_another_name(
        optimizer, "horovod_dpsgd.script.wrapper _itself", f"horovod_dpsgd.{module} _itself"
    )
    assert type(loaded) is torch.optim.SGD
    assert loaded.param_groups[0]["lr"] == 0.25


def test_a_ddp_model_that_was_saved_whole_loads():
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    try:
        model = DistributedDataParallel(torch.nn.Linear(1, 1))
        loaded = loaded_by_another_name(
            model, "torch.nn.parallel.distributed DistributedDataParallel", "horovod_dpsgd.ddp Unsynchronized"
        )
        assert type(loaded) is DistributedDataParallel
        assert loaded(torch.ones(1)) == model(torch.ones(1))
    finally:
        distributed.destroy_process_group()
