"""Checkpoints in which each learner saves its own state: which files it resumes from, which stay, and their export."""

import sys
import zipfile

import pytest
import torch

from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder
from horovod_dpsgd.system.checkpoint_files import CheckpointError


def state_of(learner, step, run=1):
    """Learner k has the weight 2**k, under two names."""
    weight = torch.tensor([2.0**learner])
    model = {"weight": weight, "tied": weight, "mask": torch.tensor([learner % 2.0])}
    own = {"step": step, "progress": {"run": run}, "model": model, "beside": [], "unaveraged": ["mask"]}
    return {"step": step, "model": model, "optimizer": {"decentralized": own}}


def save(path, learner, step, job="a", **more):
    path.mkdir(exist_ok=True)
    return CheckpointFolder(path, job, learner).save_local(state_of(learner, step, **more), step)


def resumed(path, learner, min_learners=8):
    model = CheckpointFolder(path, "b", learner, min_learners).load(0)["model"]
    assert model["mask"].item() in (0, 1) and model["tied"] == model["weight"]
    return model["weight"].item()


def test_a_learner_takes_its_own_file_or_the_mean_of_those_that_were_saved_together(tmp_path):
    for learner, step in enumerate([100, 101, 50]):
        save(tmp_path, learner, step)
    save(tmp_path, 3, 100, run=2)
    assert [resumed(tmp_path, learner) for learner in range(5)] == [1, 2, 1.5, 1.5, 1.5]
    assert resumed(tmp_path, 0, min_learners=1) == 1.5, "the other might never come"


def test_a_damaged_file_is_replaced_by_the_others(tmp_path, caplog):
    paths = [save(tmp_path, learner, step) for step in (100, 200) for learner in range(3)]
    paths[3].write_bytes(b"")
    assert resumed(tmp_path, 0) == 3 and "is damaged" in caplog.text


def test_the_tensors_of_other_learners_are_not_read(tmp_path, monkeypatch):
    def noting(archive, record, plain=zipfile.ZipFile.open):
        read.update([archive.filename] if "/data/" in record.filename else [])
        return plain(archive, record)

    paths, read = [save(tmp_path, learner, 100) for learner in range(3)], set()
    monkeypatch.setattr(zipfile.ZipFile, "open", noting)
    assert resumed(tmp_path, 1) == 2 and read == {str(paths[1])}
    assert resumed(tmp_path, 3) == pytest.approx(7 / 3) and read == set(map(str, paths))


def test_two_files_of_each_living_learner_stay_until_a_mean_replaces_them(tmp_path):
    for learner, step in [(2, 1), *((learner, step) for step in range(1, 5) for learner in range(2))]:
        save(tmp_path, learner, step)
    assert sorted(torch.load(path)["step"] for path in tmp_path.iterdir()) == [3, 3, 4, 4]
    with pytest.raises(CheckpointError, match="another run"):
        save(tmp_path, 0, 5, job="b")
    one, other = (CheckpointFolder(tmp_path, "a", learner) for learner in range(2))
    assert one.claim(4) and not other.claim(4)
    assert [one.save(state_of(5, 4), 4)] == list(tmp_path.iterdir())
    assert not other.claim(4) and resumed(tmp_path, 0) == 32


def test_export_averages_the_files_of_several_disks(tmp_path, monkeypatch, capsys):
    pytest.importorskip("pydantic")
    from horovod_dpsgd import export

    def exported(*options):
        monkeypatch.setattr(sys, "argv", ["export", "a", "b", "model.pt", *options])
        export.main()
        return torch.load("model.pt")["weight"].item()

    monkeypatch.chdir(tmp_path)
    for disk, learner, step in ("a", 0, 100), ("b", 1, 100), ("a", 0, 200), ("b", 2, 201):
        save(tmp_path / disk, learner, step)
    assert (exported(), exported("--step", "100")) == (2.5, 1.5)
    CheckpointFolder(tmp_path / "a", "a").save(state_of(5, 201), 201)
    assert exported() == 32
    with pytest.raises(SystemExit, match="2"):
        exported("--step", "150")
    assert "no intact checkpoint of step 150" in capsys.readouterr().err

    compiled = state_of(0, 300)
    compiled["optimizer"]["decentralized"]["model"] = {"_orig_mod.weight": torch.tensor([7.0])}
    CheckpointFolder(tmp_path / "a", "a").save(compiled, 300)
    assert exported("--strip-compile-prefix") == 7

    for learner in range(2):
        state = state_of(learner, 400)
        state["optimizer"]["decentralized"]["saved_by"] = f"learner {2 * learner} of 4, topology ring of 2 ranks each"
        CheckpointFolder(tmp_path / "ab"[learner], "a", learner).save_local(state, 400)
        if learner == 0:
            with pytest.raises(SystemExit, match="2"):
                exported()
            assert "lacks the files of 1 of its 2 learners" in capsys.readouterr().err
            assert exported("--partial") == 1
    assert exported() == 1.5
