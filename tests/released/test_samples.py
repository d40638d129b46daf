"""What the releases have stored is loaded whole: weights, moments, step, classes, tokens and held-out samples.

`make_samples.py` wrote it. A score of the stored weights shows the held-out samples, with their tokens and pixels.
"""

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
from support.inference_commands import evaluate

from benchmarks.common import network_source
from horovod_dpsgd.export import _write
from horovod_dpsgd.report import runs
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.export.target import Target
from released import stored
from released.jobs import END, SAMPLES, SAVED, launch

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("cache")]

ARCHIVES = {path.name.removesuffix(".tar.xz"): path for path in sorted(SAMPLES.glob("*.tar.xz"))}
# Faster tests take the same steps of the migration as the runs of these releases
ONLY_IN_SOAK = (
    "0.1.0-72ab",
    "0.1.0-e922",
    "0.1.0-222a",
    "0.2.0",
    "0.3.0",
    "0.4.0",
    "0.10.0-ed2a",
    "0.12.0-c152",
    "0.12.0-ef1d",
    "0.13.0-10a5",
)
# These take long, so without --soak only the first release that had them stands for the later ones
FIRST_RELEASE = {"asr-whisper": "0.9.0", "nlp-sharded": "0.10.0"}
EXPORTED = ("cv-folders", "nlp-text", "nlp-sharded", "asr-whisper")
ROUNDING = 1e-4  # of a loss, on another processor
SANE = 1.1  # times the release's loss, after further steps


def stored_runs():
    """Yields each release with those of its runs that one job resumes."""
    for release, path in ARCHIVES.items():
        with tarfile.open(path) as archive:
            names = [name.partition("/")[0] for name in archive.getnames() if name.endswith("/config.yaml")]
        jobs = {}
        for name in names:
            is_slow = release.startswith(ONLY_IN_SOAK) or not release.startswith(FIRST_RELEASE.get(name, ""))
            jobs.setdefault((is_slow, name.endswith("elastic")), []).append(name)
        for (is_slow, _), some in jobs.items():
            yield (slow if is_slow else pytest.param)(release, " ".join(some))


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
            assert now["losses"].keys() == then["losses"].keys()
            assert all(loss <= SANE * then["losses"][name] for name, loss in now["losses"].items()), release
            assert not [line for line in now["warnings"] if "state" in line or "position" in line], release


def contents(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


def logged_loss(run, step=SAVED):
    """Returns the held-out loss that the release has logged for the weights of this step, if it has."""
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return next((line["heldout_loss"] for line in lines if line["step"] == step and "heldout_loss" in line), None)


def assert_opens_unchanged(run, scratch):
    """The release has scored the checkpoint or the best model, except in the earliest samples."""
    before = contents(run)
    result = read(run / "result.json")
    assert runs.load(run).heldout_loss == result["heldout"]["loss"]
    assert saved_model.load([run], None, False).step == SAVED
    expected = logged_loss(run)
    is_best = expected is None and (run / "best.pt").exists()
    if is_best:
        expected = logged_loss(run, result["best"]["step"])
    has_loading_code = run.name in EXPORTED and (run / "export/loading.json").exists()
    if expected or has_loading_code:
        loss = evaluate(run, *(["--best"] if is_best else []))["loss"]
        assert loss == pytest.approx(expected or loss, rel=ROUNDING)
    if has_loading_code:
        shutil.copytree(run / "export", scratch / "export")
        weights = saved_model.load([run], None, is_best).weights
        data = run.parent / result["config"]["data_dir"]
        assert heldout_loss_of_export(scratch, weights, data, result["config"]) == pytest.approx(loss, rel=ROUNDING)
    assert contents(run) == before


def assert_has_resumed(run, original, scratch):
    for rank in range(2):
        loaded = torch.load(f"{run}-{rank}.pt")
        assert loaded["step"] == SAVED and len(loaded["moments"]) >= len(loaded["weights"]) > 0
        tensors = stored.tensors_of_rank(original, rank, scratch)
        assert not stored.lacking(loaded["weights"] + loaded["moments"], tensors)

    then = read(original / "result.json")
    now = read(run / "result.json")
    assert now["steps"] == END and now["heldout"]["loss"] <= SANE * then["heldout"]["loss"]
    for key in then.keys() & {"classes", "samples", "chance_loss", "data_fingerprint"}:
        assert now[key] == pytest.approx(then[key]), key
    assert now["heldout"].get("unigram_loss") == pytest.approx(then["heldout"].get("unigram_loss"))
    expected = logged_loss(original)
    if expected:  # now by what the resume has recorded
        assert evaluate(run, f"--step={SAVED}")["loss"] == pytest.approx(expected, rel=ROUNDING)


@pytest.mark.parametrize(("release", "names"), list(stored_runs()))
def test_runs_open_and_resume(tmp_path, monkeypatch, subtests, release, names):
    folder = tmp_path / "sample"
    shutil.unpack_archive(ARCHIVES[release], folder)
    original = shutil.copytree(folder, tmp_path / "original")
    monkeypatch.chdir(folder)  # the runs name their data by relative paths
    for name in names.split():
        with subtests.test(f"{name} opens"):
            assert_opens_unchanged(folder / name, tmp_path / name)
        (folder / name / "result.json").unlink()
    launch(REPOSITORY, folder, find_program("resume_runs.py"), *names.split(), is_elastic=names.endswith("elastic"))
    for name in names.split():
        with subtests.test(f"{name} resumes"):
            assert_has_resumed(folder / name, original / name, tmp_path)
