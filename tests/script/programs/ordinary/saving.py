"""What scripts save of a wrapped model and its optimizer is whole, and loads again."""

from __future__ import annotations

import copy
import shutil
import signal
import tempfile
import time
from pathlib import Path

import pytest
import torch
from ordinary.common import RATE, learners, train, wrap
from safetensors.torch import load_file, save_file, save_model
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import MachineError
from tests.support import problems


def check_every_tensor_is_saved_whole() -> None:
    model = nn.Sequential(nn.Linear(10, 10), nn.Linear(10, 1))
    optimizer = wrap(model)

    def check_saved() -> None:
        state = model.state_dict()
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "model"
            for save in (save_file, lambda tensors, file: save_model(model, file)):
                save(state, file)
                saved = load_file(file)
                assert saved.keys() == state.keys()
                assert all(torch.equal(saved[name], tensor) for name, tensor in state.items())
            torch.save(state, file)
            assert file.stat().st_size < 4 * sum(t.numel() for t in state.values()) + 3000, "no larger buffer is saved"

    for _ in range(2):
        model(torch.randn(4, 10)).sum().backward()
        optimizer.step()
        check_saved()
        if hasattr(torch.jit, "trace"):  # PyTorch 2.16 has neither this nor script
            torch.jit.trace(model, torch.randn(4, 10))
        with optimizer.averaged():
            check_saved()
            if hasattr(torch.jit, "script"):
                torch.jit.script(model)
    optimizer.close()
    check_saved()


def check_rank_0_alone_reads_the_checkpoint() -> None:
    """Scripts for Horovod load checkpoints like this, before or after they wrap the optimizer."""
    net = problems.model()
    inner = torch.optim.Adam(net.parameters(), lr=0.003)
    for step in range(3):
        inner.zero_grad()
        problems.loss(net, problems.batch(step, 0)).backward()
        inner.step()
    saved = copy.deepcopy({"model": net.state_dict(), "optimizer": inner.state_dict()})
    for loads_first in (True, False):
        torch.manual_seed(learners.rank)
        model = problems.Net().double()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        if loads_first and learners.rank == 0:
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
        optimizer = dpsgd.DecentralizedOptimizer(optimizer, model)
        if not loads_first and learners.rank == 0:
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
        with torch.inference_mode(), optimizer.averaged():  # an evaluation before training
            assert torch.allclose(problems.flat(model), problems.flat(net))
        optimizer.step()  # without gradients it only averages
        assert torch.allclose(problems.flat(model), problems.flat(net))
        assert optimizer.param_groups[0]["lr"] == 0.003
        moment = optimizer.state[model.first.weight]["exp_avg_sq"]
        assert not moment.is_inference(), "it can be trained"
        assert torch.equal(moment, inner.state[net.first.weight]["exp_avg_sq"])
        optimizer.close()


def check_rank_0_alone_loads_weights_after_wrapping() -> None:
    """All learners start from these. Gradients that the others took before, at other weights, are left out."""
    for has_closure in (False, True):
        torch.manual_seed(learners.rank)
        model, loaded = problems.Net().double(), problems.model()
        optimizer = wrap(model)
        if learners.rank == 0:
            model.load_state_dict(loaded.state_dict())
        if has_closure:
            optimizer.step(lambda model=model: problems.loss(model, problems.batch(0, learners.rank)).backward())
        else:
            train(model, optimizer, 0)
        if has_closure or learners.rank == 0:
            train(loaded, torch.optim.SGD(loaded.parameters(), lr=RATE), 0)
        torch.testing.assert_close(problems.flat(model), problems.flat(loaded))
        assert torch.equal(model.frozen, loaded.frozen)
        optimizer.close()


def check_a_state_without_an_outer_optimizer_loads_into_one_with() -> None:
    model = problems.model()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    saved = optimizer.state_dict()
    optimizer.close()
    optimizer = wrap(model, outer_lr=0.7)
    optimizer.load_state_dict(saved)
    mean = learners.mean(problems.flat(model))
    optimizer.zero_grad()
    optimizer.step()
    torch.testing.assert_close(learners.mean(problems.flat(model)), mean)
    optimizer.close()


def check_one_checkpoint_serves_all() -> None:
    model = problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters()), model)
    for step in range(3):
        train(model, optimizer, step)
    with optimizer.averaged():
        saved = learners.broadcast({"model": copy.deepcopy(model.state_dict()), "optimizer": optimizer.state_dict()})
    optimizer.close()
    plain = problems.model()
    torch.optim.Adam(plain.parameters()).load_state_dict(saved["optimizer"])
    model = problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters()), model)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    optimizer.step()
    plain.load_state_dict(saved["model"])
    torch.testing.assert_close(problems.flat(model), problems.flat(plain))
    assert optimizer.algorithm.step == 4
    optimizer.close()


def check_asynchronous_learners_resume_from_their_mean() -> None:
    """Inside averaged() no average is in progress, so that none is saved by one learner alone."""
    model = problems.model()
    if not learners.group.uses_mpi:
        with pytest.raises(MachineError, match="AD-PSGD needs MPI"):
            wrap(model, asynchronous=True)
        return
    optimizer = wrap(model, asynchronous=True)
    for step in range(5):
        time.sleep(0.002 * learners.rank)
        train(model, optimizer, step)
    with optimizer.averaged():
        mean, saved = problems.flat(model), optimizer.state_dict()
    train(model, optimizer, 5)
    optimizer.load_state_dict(saved)
    with optimizer.averaged():
        torch.testing.assert_close(problems.flat(model), mean, rtol=0, atol=1e-12)
    optimizer.close()


def check_asynchronous_learners_wait_for_a_straggler_only_to_save() -> None:
    """Rank 0 takes no step until the others have taken 30. It then gets a signal, and all save at one step."""
    if not learners.group.uses_mpi:
        return
    model, saved_at = problems.model(), []
    optimizer, mailbox = wrap(model, asynchronous=True), learners.group.mailbox()
    folder = Path(learners.by_first(tempfile.mkdtemp))
    with optimizer.checkpointing(folder, every=10**6):
        checkpoint = optimizer._run.on_step.__self__
        save = checkpoint._save
        checkpoint._save = lambda **how: saved_at.append(optimizer.steps_taken) or save(**how)
        train(model, optimizer, 0)
        for _ in range(learners.size - 1 if learners.rank == 0 else 0):
            learners.wait_until(mailbox.receive, "the faster learners")
        for step in range(1, 300):  # the reserved steps at most double, so the second save comes before step 256
            if learners.rank and step == 30:
                mailbox.send("ahead", 0)
                learners.wait_until(mailbox.receive, "the signal")
            if learners.rank == 0 and step in (1, 99):
                signal.getsignal(signal.SIGUSR1)(signal.SIGUSR1, None)  # a real one may arrive a step later
            train(model, optimizer, step)
            for rank in range(1, learners.size if (learners.rank, step) == (0, 1) else 0):
                mailbox.send("signaled", rank)
            if step == 99:
                learners.barrier()
    optimizer.close()
    mailbox.close()
    assert learners.gather(saved_at) == [saved_at] * learners.size
    assert len(saved_at) == 3 and 30 <= saved_at[0] < 99 <= saved_at[1] < saved_at[2] == 300, saved_at
    learners.by_first(lambda: shutil.rmtree(folder))


def check_parameters_beside_the_model_are_saved() -> None:
    """Those of a loss function, for example."""
    model, scale = problems.model(), nn.Parameter(torch.ones(3, dtype=torch.float64))
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD([*model.parameters(), scale], lr=RATE), model)
    (scale.sum() * learners.rank).backward()
    optimizer.step()
    trained, saved = scale.detach().clone(), optimizer.state_dict()
    scale.data.zero_()
    optimizer.load_state_dict(saved)
    assert torch.equal(scale, trained)
    optimizer.close()
