"""`evaluate` and `predict` with acoustic models, on recordings of synthetic vowels and on Kaldi's files."""

import json
import re
import shutil
import subprocess
from dataclasses import replace

import kaldiio
import numpy as np
import pytest
import soundfile
import torch
from conftest import REPOSITORY
from export.speech import from_kaldi, prepared
from support.inference_commands import evaluate, predict, refusal, train
from support.speech import RATE, spoken, write

from benchmarks.asr.loading import audio, corpora
from benchmarks.asr.phones import PHONES, phone_states_of_senones
from benchmarks.asr.speech_task import SpeechTask, mask_frequencies
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.evaluation import evaluate_alone
from horovod_dpsgd.training.storage.export import model_folder, saved_model
from horovod_dpsgd.training.storage.run_folder import read_result


@pytest.fixture(scope="module")
def vowels(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vowels")
    for part, sentences in {"train": ["e oh e", "oh e oh", "e oh"], "heldout": ["oh e", "e oh e"]}.items():
        lines = [f"{part}{number} {words}\n" for number, words in enumerate(sentences)]
        write(folder / part / "text", "".join(lines) + f"{part}-without-audio e\n")
        for name, *words in map(str.split, lines):
            soundfile.write(folder / part / f"{name}.wav", spoken(*words), RATE)
    prepared(folder, "audio", "--processes=1")
    return folder


@pytest.fixture
def make_run(vowels, tmp_path, learners):
    def make_run(**options):
        recipe = Recipe(
            task="speech", data_dir=shutil.copytree(vowels / "prepared", tmp_path / "data"), data_options=options,
            model="bilstm", model_options={"layers": 1, "cells": 32, "bottleneck": None, "stack": 2},
            optimizer="adam", lr=0.02, batch_size=16, max_steps=80,
        )  # fmt: skip
        return train(recipe, SpeechTask(recipe), learners, tmp_path / "run"), recipe

    return make_run


def test_a_network_of_ones_own_recognizes_vowels_and_is_exported(vowels, tmp_path, learners):
    file = write(tmp_path / "net.py", "import torch\nmake = lambda input, states: torch.nn.Linear(input, states)")
    training = {"optimizer": "adam", "lr": 0.02, "batch_size": 16, "max_steps": 80}
    recipe = Recipe(task="speech", data_dir=vowels / "prepared", model=f"{file}:make", **training)
    run = train(recipe, task := SpeechTask(recipe), learners, tmp_path / "run")
    loss = pytest.approx(read_result(run)["heldout"]["loss"])
    assert evaluate(run, "--model", recipe.model)["loss"] == loss
    assert predict(run, vowels / "heldout", "--model", recipe.model)[0]["phones"] == "OW IY"
    assert "--model" in refusal(predict, run, vowels / "heldout")
    usage = {"folder": str(run / "export"), "state_dict": saved_model.load([run]).weights}
    exec(model_folder.loading_code(run, single_file=True), usage)
    assert evaluate_alone(usage["model"], task).loss == loss


@pytest.mark.parametrize("targets", ["tied-states", "phone-states"])
def test_vowels_are_recognized_also_without_the_training_data(make_run, vowels, tmp_path, capsys, targets):
    run, recipe = make_run(targets=targets, frequency_mask=2)
    scores = evaluate(run)
    for key in ("loss", "error_percent", "unigram_loss"):
        assert scores[key] == pytest.approx(read_result(run)["heldout"][key])
    assert (scores["phone_error_percent"], scores["phones"], scores["skipped_utterances"]) == (0, 5, 1)
    assert f"error on frames of speech {scores['groups']['speech']['error_percent']:.2f} %" in capsys.readouterr().out
    shutil.rmtree(recipe.data_dir)
    soundfile.write(tmp_path / "zeros.wav", np.zeros(RATE), RATE)
    rows = predict(run, write(tmp_path / "damaged.wav", "RIFF"), vowels / "heldout", tmp_path / "zeros.wav")
    assert [row["phones"] for row in rows] == ["OW IY", "IY OW IY", ""]
    assert "damaged.wav" in capsys.readouterr().err
    assert "gives phones" in refusal(predict, run, vowels / "heldout", "--output", tmp_path / "scores.ark")


def test_pauses_change_no_phone_and_a_table_selects_parts_of_a_recording(make_run, tmp_path):
    run, sound = make_run(targets="phone-states")[0], spoken("oh", "e")
    for name, level in (("zeros", 0), ("noise", sound[:800].std())):
        pause = np.random.default_rng(0).normal(0, level, 3 * RATE)
        soundfile.write(tmp_path / f"{name}.wav", np.concatenate([sound, pause] * 3), RATE)
    rows = predict(run, write(tmp_path / "new.csv", "id,path,offset,end\n7,zeros,,\n8,noise,,\n9,noise,0,2\n"))
    thrice = "OW IY OW IY OW IY"
    assert {row["id"]: row["phones"] for row in rows} == {"7": thrice, "8": thrice, "9": "OW IY"}
    write(tmp_path / "kaldi/segments", "first talk 0 2\nall talk 0 -1\n")
    rows = predict(run, write(tmp_path / "kaldi/wav.scp", "talk noise.wav\n").parent)
    assert {row["file"]: row["phones"] for row in rows} == {"first": "OW IY", "all": thrice}


def test_a_held_out_part_of_an_unknown_split_is_scored_with_a_warning(make_run, capsys):
    run, recipe = make_run()
    manifest = json.loads((path := recipe.data_dir / "manifest.json").read_text())
    del manifest["made_by"]["heldout_split"]
    path.write_text(json.dumps(manifest))
    assert evaluate(run, "--split=test")["loss"] == pytest.approx(read_result(run)["heldout"]["loss"])
    assert "may not be the test split" in capsys.readouterr().err


def test_a_split_is_scored_only_if_it_was_prepared(make_run, vowels, tmp_path):
    run, _ = make_run()
    assert "is known to be the test split" in refusal(evaluate, run, "--split=test")
    corpus = shutil.copytree(vowels, tmp_path / "corpus", ignore=shutil.ignore_patterns("prepared"))
    (corpus / "heldout").rename(corpus / "dev")
    write(corpus / "test/text", "new a\ncopy e oh\n")
    soundfile.write(corpus / "test/new.wav", spoken("a"), RATE)
    shutil.copy(corpus / "train/train2.wav", corpus / "test/copy.wav")
    audio.prepare(tmp_path / "all", corpora.find(corpus, None, None), audio.Settings(), 1, "all", "float32")
    assert evaluate(run, "--data-dir", tmp_path / "all", "--split=dev")["phones"] == 5
    scores = evaluate(run, "--data-dir", tmp_path / "all", "--split=test")
    assert (scores["phones"], scores["training_samples"]) == (3, 1) and scores["unknown_frames"]
    assert scores["data"].startswith("the prepared test set, 2 utterances")
    assert np.array_equal(*(np.load(folder / "senones.npy") for folder in (tmp_path / "all", vowels / "prepared")))


def test_a_copy_of_a_held_out_recording_is_not_trained_on(vowels, tmp_path):
    first, second = corpora.read(vowels / "train")[1:3]
    parts = {"train": [first, second], "heldout": [replace(first, name="copy", speaker="other")]}
    manifest = audio.prepare(tmp_path, parts, audio.Settings(), 1, "vowels", "float32")
    assert manifest.parts["train"].skipped == {"a copy of a held-out utterance": 1}


def test_states_of_other_data_are_matched_by_senone(make_run, tmp_path):
    run, recipe = make_run()
    other = shutil.copytree(recipe.data_dir, tmp_path / "other")
    for name in ("senones.npy", "heldout/counts.npy"):
        np.save(other / name, np.load(other / name)[::-1])
    senones, states = np.load(other / "senones.npy"), other / "heldout/states-0000.bin"
    (len(senones) - 1 - np.fromfile(states, "<i4")).tofile(states)
    assert evaluate(run, "--data-dir", other) == evaluate(run)

    # The reference now has AA, which the model has never seen, for both OW
    phones, positions = np.divmod(phone_states_of_senones()[senones], 3)
    changed = phones == PHONES.index("OW")
    np.save(other / "senones.npy", np.where(changed, 6 + positions, senones))
    scores = evaluate(run, "--data-dir", other)
    assert scores["phone_error_percent"] == 40
    assert scores["unknown_frames"] == changed[np.fromfile(states, "<i4")].sum()

    SpeechTask(recipe).check_init_from(run / "export")
    np.save(other / "senones.npy", np.sort(senones) + 1)
    with pytest.raises(DataError, match="other states"):
        SpeechTask(recipe.model_copy(update={"data_dir": other})).check_init_from(run / "export")
    write(other / "manifest.json", (other / "manifest.json").read_text().replace("16000", "8000"))
    assert "--rate 8000" in refusal(evaluate, run, "--data-dir", other)


def test_an_earlier_run_takes_what_it_lacks_from_its_data(make_run, vowels, tmp_path):
    run, recipe = make_run()
    scores, rows = evaluate(run), predict(run, vowels / "heldout")
    shutil.rmtree(run / "export")
    assert predict(run, vowels / "heldout") == rows
    assert evaluate(run, "--data-dir", recipe.data_dir.rename(tmp_path / "moved")) == scores
    assert "has not stored its states" in refusal(predict, run, vowels / "heldout")


def test_masks_hide_the_same_bins_of_energies_and_deltas_in_all_frames():
    torch.manual_seed(0)
    hidden = mask_frequencies(torch.ones(500, 2, 120), 3).view(500, 6, 40) == 0
    assert (hidden == hidden[:, :1]).all()
    assert hidden[:, 0].sum(1).unique().tolist() == list(range(7))


def test_the_archive_has_log_posteriors_minus_log_priors(tmp_path, learners):
    recipe = Recipe(**from_kaldi(tmp_path))
    recipe.model_options["states"] = 4  # one more than occur
    task, data, archive = SpeechTask(recipe), tmp_path / "heldout", tmp_path / "scores.ark"
    run, model = train(recipe, task, learners, tmp_path / "run"), task.make_model().requires_grad_(False)
    model.load_state_dict(saved_model.load([run]).weights)
    assert evaluate(run)["loss"] == pytest.approx(read_result(run)["heldout"]["loss"])
    shutil.rmtree(recipe.data_dir)
    table = write(data / "new.scp", "lost missing.ark:5\n" + (data / "feats.scp").read_text())
    predict(run, table, "--output", archive)
    pdfs = np.concatenate([pdfs for _, pdfs in kaldiio.load_ark(str(tmp_path / "pdf.train.ark"))])
    scores = dict(kaldiio.load_ark(str(archive)))
    for name, frames in kaldiio.load_ark(str(data / "feats.ark")):
        posteriors = model(torch.tensor(frames) - torch.tensor([1, 2, 3])).softmax(1)[:, :3].numpy()
        np.testing.assert_allclose(scores[name][:, :3], np.log(posteriors * len(pdfs) / np.bincount(pdfs)), atol=1e-5)
        assert (scores[name][:, 3] < -1000).all()
    assert "--output FILE.ark" in refusal(predict, run, data)
    for sound in (write(tmp_path / "a.wav", ""), write(tmp_path / "new/wav.scp", "a a.wav"), tmp_path / "new"):
        assert "reads no audio" in refusal(predict, run, sound, "--output", archive)
    assert "would replace an input" in refusal(predict, run, data, "--output", data / "feats.ark")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("latgen-faster-mapped"), reason="Kaldi's programs are not on PATH")
def test_the_manual_s_commands_let_kaldi_decode_words(tmp_path):
    numbers = np.random.default_rng(0)
    write(tmp_path / "lexicon.txt", "a AH\ne IY\noh OW\n")
    for part, count in (("train", 60), ("dev", 10)):
        data = tmp_path / "data" / part
        sentences = {f"{part}{number:02}": numbers.permutation(["a", "e", "oh"]) for number in range(count)}
        write(data / "text", "".join(f"{name} {' '.join(words)}\n" for name, words in sentences.items()))
        write(data / "utt2spk", "".join(f"{name} {part}\n" for name in sentences))
        write(data / "wav.scp", "".join(f"{name} data/{part}/{name}.wav\n" for name in sentences))
        for name, words in sentences.items():
            soundfile.write(data / f"{name}.wav", spoken(*words), RATE)
    subprocess.run(["bash", REPOSITORY / "tests/asr/programs/monophones.sh"], cwd=tmp_path, check=True)
    section = (REPOSITORY / "docs/acoustic-models.md").read_text().partition("# Decoding words with Kaldi")[2]
    (commands,) = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    printed = subprocess.check_output(["bash", "-euc", commands], cwd=tmp_path, text=True)
    assert float(re.search(r"%WER (\S+)", printed)[1]) <= 10
