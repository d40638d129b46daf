"""What the releases have stored resumes, and reaches the loss that it reached then. `make_samples.py` wrote it."""

import json
import runpy
import shutil
import sys
import tarfile
from unittest.mock import patch

import pytest
import soundfile
import torch
from conftest import REPOSITORY, find_program, slow
from export import language, vision

from benchmarks.common import network_source
from horovod_dpsgd.export import _write
from horovod_dpsgd.report import runs
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.export.target import Target
from released.jobs import END, SAMPLES, SAVED, launch, train

pytestmark = pytest.mark.mpi

ARCHIVES = {path.name.removesuffix(".tar.xz"): path for path in sorted(SAMPLES.glob("*.tar.xz"))}
# Faster tests take the same steps of the upgrade as the runs of these releases
ONLY_IN_SOAK = ("0.1.0-72ab", "0.1.0-e922", "0.1.0-222a", "0.2.0", "0.3.0", "0.4.0", "0.10.0-ed2a")
# These take long, so without --soak only the first release that had them stands for the later ones
FIRST_RELEASE = {"asr-whisper": "0.9.0", "nlp-sharded": "0.10.0"}
ROUNDING = 1e-4  # of a loss, on another processor
OTHER_CODEC = 0.1  # of a loss


def stored_runs():
    for release, path in ARCHIVES.items():
        with tarfile.open(path) as archive:
            names = [name.partition("/")[0] for name in archive.getnames() if name.endswith("/config.yaml")]
        for name in names:
            is_slow = release.startswith(ONLY_IN_SOAK) or not release.startswith(FIRST_RELEASE.get(name, ""))
            yield (slow if is_slow else pytest.param)(release, name)


def read(path):
    return json.loads(path.read_text())


def heldout_loss_of_export(run, weights, data, config):
    """Exports `weights` with the model's files in `run`, and runs the export's usage.py on the raw held-out data."""
    _write(weights, {}, Target(run / "model.pt", "run"), run, "the resumed run", {}, None)
    (run / "data").symlink_to(data)
    with patch.object(sys, "path", list(sys.path)), torch.no_grad():
        forget_exported_network()
        variables = runpy.run_path(str(run / "model-files" / "usage.py"))
        forget_exported_network()
        if config["task"] == "text":
            return float(language.text_loss(run, variables, config["data_options"]["block_size"]))
        if config["task"] == "whisper":
            return whisper_loss(data / "cy", variables["model"], variables["processor"])
        return float(vision.heldout_loss(run, variables))


def whisper_loss(speaker, model, processor):
    """Returns the loss per token of one speaker's German recordings, by transformers alone."""
    processor.tokenizer.set_prefix_tokens(language="de", task="transcribe", predict_timestamps=False)
    losses = []
    for path in speaker.glob("*.ogg"):
        sound, rate = soundfile.read(path, dtype="float32")
        inputs = processor(audio=sound, sampling_rate=rate, return_tensors="pt")
        tokens = processor.tokenizer(" " + path.with_suffix(".txt").read_text(), return_tensors="pt").input_ids
        logits = model(inputs.input_features, decoder_input_ids=tokens[:, :-1]).logits
        losses += torch.nn.functional.cross_entropy(logits[0, 3:], tokens[0, 4:], reduction="none").tolist()
    return sum(losses) / len(losses)


def forget_exported_network():
    """Every export has its own copy of this package."""
    for name in [name for name in sys.modules if name.partition(".")[0] == network_source.PACKAGE]:
        del sys.modules[name]


def test_optimizer_states_resume(tmp_path, soak):
    repeated = () if soak else ("0.1.0-fe91", "0.1.0-e922", "0.1.0-222a", "0.10.0-ed2a")  # a version's other commits
    archives = {release: path for release, path in ARCHIVES.items() if not release.startswith(repeated)}
    for release, path in archives.items():
        shutil.unpack_archive(path, tmp_path / release)
    launch(REPOSITORY, tmp_path, find_program("stored_states.py"), "resume", *(f"{each}/states" for each in archives))
    for release in archives:
        for rank in range(2):
            then, now = (read(tmp_path / release / f"states/{mode}-{rank}.json") for mode in ("store", "resume"))
            if "slow" in then["losses"]:  # it goes on with today's codec
                assert now["losses"].pop("slow") == pytest.approx(then["losses"].pop("slow"), rel=OTHER_CODEC), release
            assert now["losses"] == pytest.approx(then["losses"], rel=ROUNDING), release
            assert not [line for line in now["warnings"] if "state" in line or "position" in line], release


@pytest.mark.parametrize(("release", "name"), list(stored_runs()))
def test_a_run_resumes(tmp_path, release, name):
    shutil.unpack_archive(ARCHIVES[release], folder := tmp_path / "sample")
    result, metrics = folder / name / "result.json", folder / name / "metrics.jsonl"
    then, first_line = read(result), json.loads(metrics.read_text().splitlines()[0])
    assert runs.load(folder / name).heldout_loss == then["heldout"]["loss"]
    assert saved_model.load([folder / name], None, False).step == SAVED
    has_loading_code = (folder / name / "export/loading.json").exists()
    if has_loading_code:  # a resume may write today's files over the release's
        shutil.copytree(folder / name / "export", tmp_path / "released" / "export")
    result.unlink()
    train(REPOSITORY, folder, name, "--recipe", f"{name}.yaml", "--resume", "auto")
    now = read(result)
    assert now["steps"] == END and now["heldout"]["loss"] == pytest.approx(then["heldout"]["loss"], rel=ROUNDING)
    if not name.endswith("elastic"):  # had it begun again, a fixed group would reach the same loss, in other times
        assert first_line["step"] <= SAVED and json.loads(metrics.read_text().splitlines()[0]) == first_line
    if has_loading_code:
        weights = saved_model.load([folder / name], None, False).weights
        loss = heldout_loss_of_export(
            tmp_path / "released", weights, folder / then["config"]["data_dir"], then["config"]
        )
        assert loss == pytest.approx(then["heldout"]["loss"], rel=ROUNDING)
