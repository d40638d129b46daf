"""What the releases have stored resumes, and reaches the loss that it reached then. `make_samples.py` wrote it."""

import json
import shutil
import tarfile

import pytest
from conftest import REPOSITORY, find_program, slow

from horovod_dpsgd.report import runs
from horovod_dpsgd.training.storage import model_folder, saved_model
from released.jobs import END, SAMPLES, SAVED, launch, train

pytestmark = [pytest.mark.mpi, pytest.mark.filterwarnings("ignore:Python 3.14 will, by default, filter")]

ARCHIVES = {path.name.removesuffix(".tar.xz"): path for path in sorted(SAMPLES.glob("*.tar.xz"))}
# Faster tests take the same steps of the upgrade as the runs of these releases
ONLY_IN_SOAK = ("0.1.0-72ab", "0.1.0-e922", "0.1.0-222a", "0.2.0", "0.3.0", "0.4.0")
ROUNDING = 1e-4  # of a loss, on another processor


def stored_runs():
    for release, path in ARCHIVES.items():
        with tarfile.open(path) as archive:
            names = [name.partition("/")[0] for name in archive.getnames() if name.endswith("/config.yaml")]
        yield from ((slow if release.startswith(ONLY_IN_SOAK) else pytest.param)(release, name) for name in names)


def read(path):
    return json.loads(path.read_text())


def test_optimizer_states_resume(tmp_path):
    for release, path in ARCHIVES.items():
        shutil.unpack_archive(path, tmp_path / release)
    launch(REPOSITORY, tmp_path, find_program("stored_states.py"), "resume", *(f"{each}/states" for each in ARCHIVES))
    for release in ARCHIVES:
        for rank in range(2):
            then, now = (read(tmp_path / release / f"states/{mode}-{rank}.json") for mode in ("store", "resume"))
            assert now["losses"] == pytest.approx(then["losses"], rel=ROUNDING), release
            assert not [line for line in now["warnings"] if "state" in line or "position" in line], release


@pytest.mark.parametrize(("release", "name"), list(stored_runs()))
def test_a_run_resumes(tmp_path, release, name):
    shutil.unpack_archive(ARCHIVES[release], folder := tmp_path / "sample")
    result, metrics = folder / name / "result.json", folder / name / "metrics.jsonl"
    then, first_line = read(result), json.loads(metrics.read_text().splitlines()[0])
    assert runs.load(folder / name).heldout_loss == then["heldout"]["loss"]
    assert saved_model.load([folder / name], None, False).step == SAVED
    if (folder / name / "export/loading.json").exists():
        assert "load_state_dict" in model_folder.loading_code(folder / name, single_file=True)
    result.unlink()
    train(REPOSITORY, folder, name, "--recipe", f"{name}.yaml", "--resume", "auto")
    now = read(result)
    assert now["steps"] == END and now["heldout"]["loss"] == pytest.approx(then["heldout"]["loss"], rel=ROUNDING)
    if not name.endswith("elastic"):  # had it begun again, a fixed group would reach the same loss, in other times
        assert first_line["step"] <= SAVED and json.loads(metrics.read_text().splitlines()[0]) == first_line
