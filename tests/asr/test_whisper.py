"""Fine-tuning Whisper, from recordings to words: its data, its loss, its scores and its export."""

import csv
import json
import runpy
import shutil

import numpy as np
import pytest
import soundfile
import torch
from conftest import error_line, slow
from support.inference_commands import evaluate, predict, refusal, train
from support.speech import RATE, noise, spoken
from support.whisper import POSITIONS, record, save_whisper, whisper_task, write_corpus

from benchmarks.asr.loading import features
from benchmarks.asr.loading.windows import IGNORED
from horovod_dpsgd import export
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.pytorch.batches import loss_divisors
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.export import saved_model

pytest.importorskip("transformers")
pytest.importorskip("peft")
pytestmark = pytest.mark.usefixtures("cache")
FULL = {"model_options": {"lora_rank": 0}}


@pytest.fixture(scope="module")
def model(folder):
    return save_whisper(folder / "whisper")


@pytest.fixture(scope="module")
def corpus(folder):
    return write_corpus(folder / "vowels")


@pytest.fixture
def data(corpus, tmp_path):
    return shutil.copytree(corpus, tmp_path / "vowels")


@pytest.fixture(scope="module")
def trained(folder, model, corpus, learners):
    """A run that has learned the vowels."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        options = {"language": "German", "pack": False}
        # With all samples in each batch and this learning rate, rounding does not change where the run ends
        keys = {"batch_size": 12, "lr": 0.005, "max_steps": 100, "eval_every": 50}
        task = whisper_task(model, corpus, data_options=options, **FULL, **keys)
        return train(task.recipe, task, learners, folder / "trained")


def names(task, part):
    return [each.utterance.name for each in task.parts[part]]


def transcripts_of(task, batch):
    return [task.whisper.processor.tokenizer.decode(row[row != IGNORED]) for row in batch.targets[:, 1:]]


# ---- data ----


def test_whole_speakers_are_held_out_and_the_language_is_named(model, corpus, capsys):
    task = whisper_task(model, corpus)
    assert {name.split("/")[0] for name in names(task, "heldout")} == {"cy"} and task.samples == 12
    assert "assuming that the language is en" in capsys.readouterr().err
    assert whisper_task(model, corpus, data_options={"language": "Chinese"}).best_by == "character_error_percent"
    assert "assuming" not in capsys.readouterr().err


def test_a_language_or_a_model_that_does_not_fit_is_refused(model, corpus, tmp_path):
    line = error_line(RecipeError, whisper_task, model, corpus, data_options={"language": "Klingon"})
    assert "does not know 'klingon', only de en zh" in line
    english = save_whisper(tmp_path / "english", is_multilingual=False)
    assert len(whisper_task(english, corpus).whisper.prompt) == 2
    assert "only en" in error_line(RecipeError, whisper_task, english, corpus, data_options={"language": "de"})
    (english / "config.json").write_text('{"model_type": "bert"}')
    assert "not a Whisper" in error_line(RecipeError, whisper_task, english, corpus)


def test_packed_windows_hold_each_transcript_as_it_was_written(model, corpus):
    task = whisper_task(model, corpus)
    chosen = torch.tensor([names(task, "train").index(f"ann/{name}") for name in ("e", "oh-e", "a")])
    (batch,) = task.train_batches([chosen])
    assert transcripts_of(task, batch) == [" É, O: É,<|endoftext|>", " 4<|endoftext|>"]  # 1 s and 1.7 s fit together
    assert batch.inputs[0, :4].tolist() == task.whisper.prompt
    lower = whisper_task(model, corpus, data_options={"lower_case": True, "pack": False})
    assert transcripts_of(lower, *lower.train_batches([chosen]))[1] == " o: é,<|endoftext|>"


def test_no_batch_is_larger_than_that_of_the_trial(model, corpus):
    task = whisper_task(model, corpus)
    largest = task.largest_batch(6).inputs.shape
    for batch in task.train_batches(torch.randperm(12)[:6] for _ in range(10)):
        assert batch.inputs.shape[0] <= largest[0] and batch.inputs.shape[1] <= largest[1] < POSITIONS


def test_the_loss_is_that_of_transformers_in_any_micro_batches(model, corpus):
    task = whisper_task(model, corpus, data_options={"pack": False})
    network = task.make_model()
    (batch,) = task.train_batches([torch.arange(5)])
    expected = network(input_features=batch.features, decoder_input_ids=batch.inputs, labels=batch.targets).loss
    parts = task.micro_batches(batch, 3)
    losses = [task.loss(network, part) / divisor for part, divisor in zip(parts, loss_divisors(parts), strict=True)]
    torch.testing.assert_close(sum(losses), expected)


def test_only_the_training_loss_of_a_multilingual_run_has_the_language_token(model, corpus, tmp_path):
    def first_target(task):
        return next(task.train_batches([torch.tensor([0])])).targets[0, 0]

    task = whisper_task(model, corpus, data_options={"language": "de"})
    assert first_target(task) == task.whisper.generation.lang_to_id["<|de|>"]
    assert next(task.shard_batches("heldout", 0, 1)).decoded.windows.targets[0, 0] == IGNORED
    assert first_target(whisper_task(save_whisper(tmp_path / "english", is_multilingual=False), corpus)) == IGNORED


def test_workers_decode_the_same_batches_from_any_sample_rate(model, data):
    stereo = np.stack([features.resampled(spoken("e"), RATE, 44_100)] * 2, axis=1)
    soundfile.write(data / "ann/e.wav", stereo, 44_100)
    tasks = [whisper_task(model, data, data_options={"workers": workers}) for workers in (0, 1)]
    here, there = (list(task.train_batches(torch.arange(12).split(4))) for task in tasks)
    torch.testing.assert_close(here, there)
    assert tasks[0].parts["train"][names(tasks[0], "train").index("ann/e")].seconds == pytest.approx(1)


def spoil(speaker):
    """Adds recordings that Whisper cannot learn from, with 5 + 1 + 10 + 1 + 2 words."""
    record(speaker / "long.wav", *["e", "a", "oh", "e", "a"])
    record(speaker / "junk.wav", "e").write_bytes(b"no sound")
    record(speaker / "wordy.wav", "e", text=f"{speaker.name} " * 10)
    record(speaker / "untranscribed.wav", "a", text="")
    whole = record(speaker / "truncated.wav", "e", "oh").read_bytes()
    (speaker / "truncated.wav").write_bytes(whole[: len(whole) // 2])
    soundfile.write(
        record(speaker / "nan.wav", "oh", text=speaker.name), np.full(RATE, np.nan), RATE, "FLOAT"
    )  # its header is fine


def test_unusable_recordings_are_named_and_held_out_ones_still_count(model, data, learners, tmp_path, capsys):
    spoil(data / "ann")
    spoil(data / "cy")
    task = whisper_task(model, data, batch_size=13, max_steps=1)
    run = train(task.recipe, task, learners, tmp_path / "run")
    said = capsys.readouterr().err
    for speaker, part in (("ann", "17 training"), ("cy", "11 held-out")):
        assert f"1 of {part} recordings are longer than 3 s: {speaker}/long." in said
        assert f"1 of {part} recordings have a transcript of more than 19 tokens: {speaker}/wordy." in said
        assert f"2 of {part} recordings cannot be read" in said and f"{speaker}/truncated.wav is cut short" in said
        assert f"have no transcript: {speaker}/untranscribed." in said
        assert said.count(f"{speaker}/nan.wav has samples that are not finite") == 1
    listed = (run / ".horovod_dpsgd/unusable.tsv").read_text().splitlines()
    assert len(listed) == 10 and "ann/long\ttraining\tare longer than 3 s" in listed
    scores = evaluate(run)
    assert (task.samples, scores["words"], scores["unreadable"]) == (13, 9 + 19, 3)
    rows = {row["name"]: row for row in scores["transcripts"]}
    assert (rows["cy/truncated"]["hypothesis"], rows["cy/truncated"]["word_errors"]) == ("", 2)
    assert rows["cy/long"]["hypothesis"] and rows["cy/wordy"]["hypothesis"]
    assert scores["error_percent"] == run_folder.read_result(run)["heldout"]["error_percent"]


@pytest.mark.parametrize("suffix", ["wav", "ogg", "flac", "mp3", "aiff", "au", "w64"])
def test_a_truncated_file_is_never_taken_for_a_short_recording(model, data, suffix):
    (data / "ann/e.wav").unlink()
    path = data / f"ann/e.{suffix}"
    soundfile.write(path, noise(2.9), RATE)
    assert "ann/e" in names(whisper_task(model, data), "train")
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 2 // 3])
    task = whisper_task(model, data, data_options={"pack": False})
    (batch,) = task.train_batches([torch.arange(task.samples)])
    assert len(batch.features) == 11


def test_a_damaged_batch_gets_a_substitute_unless_the_disk_is_gone(model, data):
    task = whisper_task(model, data)
    task.parts["train"][0].utterance.audio.unlink()
    assert len(next(task.train_batches([torch.tensor([0])])).features) == 1
    shutil.rmtree(data)
    assert "nor can 100 other" in error_line(DataError, list, task.train_batches([torch.tensor([0])]))


def test_a_copy_of_a_held_out_recording_is_not_trained_on(model, data):
    for suffix in ("wav", "txt"):
        shutil.copy(data / f"cy/e.{suffix}", data / f"bob/copy.{suffix}")
    assert "bob/copy" not in names(whisper_task(model, data), "train")


def test_evaluations_before_the_last_are_bounded(model, data, learners, tmp_path, capsys):
    record(data / "cy/long.wav", *["e"] * 9)
    task = whisper_task(model, data, data_options={"interim_samples": 7})
    assert task.interim_samples == 6 and "cy/long" not in names(task, "interim")
    train(task.recipe, task, learners, tmp_path / "run")
    printed = capsys.readouterr().out
    assert "before training: held-out loss" in printed and "step 2 of 2: held-out loss" in printed


def test_a_resumed_run_keeps_its_recordings(model, data, trained):
    before = whisper_task(model, data)
    write_corpus(data, speakers=("dan", "eve"))
    (data / "bob/e.wav").rename(data / "bob/renamed.wav")
    (data / "bob/e.txt").rename(data / "bob/renamed.txt")
    (data / "ann/a.wav").unlink()
    (data / "ann/a.txt").unlink()
    resumed = whisper_task(model, data, stored_run=trained)
    assert names(resumed, "heldout") == names(before, "heldout") and not resumed.resume_problem
    assert resumed.samples == 12 and not any(name.startswith("eve/") for name in names(resumed, "train"))
    for speaker in ("ann", "bob", "dan", "eve"):
        shutil.rmtree(data / speaker)
    assert "12 of the run's recordings" in whisper_task(model, data, stored_run=trained).resume_problem


def test_a_second_run_holds_out_nobody_whom_the_first_has_heard(model, data, trained):
    task = whisper_task(model, data, init_from=trained, data_options={"heldout_fraction": 0.6})
    assert {name.split("/")[0] for name in names(task, "heldout")} == {"cy"}


# ---- scores, predictions and exports ----


def test_the_words_are_learned_and_the_errors_choose_the_best_model(trained):
    metrics = [json.loads(line) for line in (trained / "metrics.jsonl").read_text().splitlines()]
    scores = [line for line in metrics if "heldout_loss" in line]
    assert [line["step"] for line in scores] == [0, 50, 100]
    assert scores[0]["heldout_error_percent"] >= 100 and scores[-1]["heldout_character_error_percent"] == 0
    assert run_folder.read_result(trained)["best"]["chosen_by"] == {"error_percent": 0}


def test_evaluate_writes_each_reference_and_hypothesis(trained, corpus, tmp_path, capsys):
    assert evaluate(trained).items() >= run_folder.read_result(trained)["heldout"].items()
    evaluate(trained, "--output", tmp_path / "rows.csv")
    with (tmp_path / "rows.csv").open() as file:
        rows = {row["name"]: row for row in csv.DictReader(file)}
    assert (
        rows["cy/oh-e"].items() >= {"reference": "O: É,", "hypothesis": "O: É,", "normalized_reference": "o é"}.items()
    )

    record(tmp_path / "other/1.wav", "oh", "e", text="o x y")
    other = evaluate(trained, "--data-dir", tmp_path / "other")
    assert (other["error_percent"], other["character_error_percent"]) == pytest.approx((200 / 3, 60))
    assert len(evaluate(trained, "--data-dir", shutil.copytree(corpus, tmp_path / "vowels"))["transcripts"]) == 6
    assert evaluate(trained, "--data-dir", corpus / "ann")["training_samples"] == 6
    assert len(evaluate(trained, "--split", "train")["transcripts"]) == 12
    assert "has no test split" in refusal(evaluate, trained, "--split", "test")


def test_predict_takes_files_folders_and_tables_of_any_length(trained, tmp_path, capsys):
    silence = 0.01 * noise(6)
    soundfile.write(tmp_path / "long.wav", np.concatenate([spoken("oh", "e"), silence, spoken("a")]), RATE)
    soundfile.write(tmp_path / "short.flac", spoken("e"), RATE)
    soundfile.write(tmp_path / "silent.wav", silence, RATE)
    (tmp_path / "damaged.wav").write_text("no sound")
    rows = {row["file"].rpartition("/")[2]: row["recognized_text"] for row in predict(trained, tmp_path)}
    assert list(rows) == ["long.wav", "short.flac", "silent.wav"] and "damaged.wav" in capsys.readouterr().err
    assert (rows["short.flac"], rows["silent.wav"]) == ("É,", "") and len(rows["long.wav"].split()) >= 2
    (tmp_path / "parts.csv").write_text("id,file,offset,duration\n7,long.wav,0,1.7\n8,long.wav,7.7,1\n")
    parts = predict(trained, tmp_path / "parts.csv")
    assert [(row["id"], row["recognized_text"]) for row in parts] == [("7", "O: É,"), ("8", "4")]


def test_predict_warns_if_even_a_single_word_runs_out_of_tokens(trained, corpus, tmp_path, capsys):
    run = shutil.copytree(trained, tmp_path / "run")
    settings = run / "export/generation_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"max_new_tokens": 3}))
    predict(run, corpus / "cy/e.wav", corpus / "cy/a.wav")  # with the end token, they need 5 and 3
    said = capsys.readouterr().err
    assert "e.wav: words may be missing" in said
    assert "a.wav: words may be missing" not in said


@pytest.mark.parametrize(("rank", "target"), [(0, "folder"), slow(0, "model.pt"), (4, "adapter")])
def test_the_export_gives_the_words_of_predict(model, corpus, learners, tmp_path, rank, target):
    """The model has hardly learned, so that its words depend on every detail of the decoding."""
    task = whisper_task(model, corpus, model_options={"lora_rank": rank}, data_options={"language": "de"}, lr=0.003)
    run = train(task.recipe, task, learners, tmp_path / "run")
    export._export(saved_model.load([run]), tmp_path / target, strips_prefix=False)
    (usage,) = tmp_path.glob("*/usage.py")
    pipelines = [runpy.run_path(str(usage))["transcribe"]]
    if target == "folder":
        import transformers

        pipelines.append(transformers.pipeline("automatic-speech-recognition", str(tmp_path / target)))
    for row in predict(run, corpus / "cy/e.wav", corpus / "cy/oh-e.wav"):
        sound = features.read_audio(corpus / row["file"], RATE)
        assert row["recognized_text"]
        assert [transcribe(sound)["text"].strip() for transcribe in pipelines] == [row["recognized_text"]] * len(
            pipelines
        )
