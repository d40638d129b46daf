"""The rules for reading data are frozen. Generated folders are read as 0.7.0 and 0.8.0 did, or else as the rules say.

A failure means that a change reads somebody's data differently. The answer to an odd folder is a manifest.
"""

import json
import re
from collections import Counter
from pathlib import Path

import pytest
from benchmarks.common.loading.rules import Rules
from conftest import slow

from benchmarks.asr.loading import corpora as speech
from benchmarks.cv.loading import layouts as images
from benchmarks.nlp.loading import corpora, labelled
from benchmarks.nlp.loading.texts import Text, as_tokenized
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage import upgrade
from released.layouts.layouts import LAYOUTS, SEEDS, generate
from released.layouts.make_answers import ANSWERS, REFUSED, answer, relative

pytestmark = pytest.mark.usefixtures("cache")

STORED = json.loads(ANSWERS.read_text())
FORMATS = {"0.7.0": 12, "0.8.0": 13}
# Both releases took the numbers for the classes, but 0.6.0 took the names of the folders
OVERRULED = "class_numbers_"
OTHER_READING = re.compile(r"--set |--data-dir|--split|--train|--text-column")


def read_images(data, options, legacy):
    parts = images.find_parts(data, options=images.LayoutOptions(**options), legacy=legacy)
    for line in parts[0].remarks + parts[1].remarks:
        say(line)
    samples = [[(str(part.path(k)), part.classes[label]) for k, label in enumerate(part.labels)] for part in parts]
    return parts[0].classes, *samples


def read_text(data, _options, legacy):
    found = corpora.find("text", data, "valid", may_fetch=True, rules=Rules.of(legacy))
    return (), *([(line.text, "") for line in text.parts()] if text else [] for text in (found.train, found.heldout))


def read_labelled_text(data, _options, legacy):
    reader = labelled.Reader(("text", "label"), say)
    train, heldout, classes = labelled.load(labelled.find(data, "valid", reader, Rules.of(legacy)), reader)
    return classes, train, heldout


def read_speech(data, _options, legacy):
    parts = speech.find(data, None, None, rules=Rules.of(legacy))
    return (), *([(str(each.audio), " ".join(each.words)) for each in parts[name]] for name in ("train", "heldout"))


READERS = {"images": read_images, "text": read_text, "labelled text": read_labelled_text, "speech": read_speech}


def read(kind, data, options, legacy=()):
    try:
        return READERS[kind](data, options, legacy)
    except DataError:
        return None


def assert_follows_the_rules(kind, folder, reading, root):
    assert (reading is None) == folder.is_refused
    if folder.is_refused:
        return
    classes = list(reading[0])
    train, heldout = (sorted(relative(samples, root)) for samples in reading[1:])
    has_classes = kind in ("images", "labelled text")
    sizes = Counter(label if has_classes else "" for _, label in folder.train)
    assert classes == (sorted(sizes) if has_classes else [])
    if folder.heldout is None:
        assert sorted(train + heldout) == sorted(folder.train)
        tenths = {label: max(round(size / 10), 1) for label, size in sizes.items()}
        assert Counter(label if has_classes else "" for _, label in heldout) == tenths
    else:
        assert (train, heldout) == (sorted(folder.train), sorted(folder.heldout))


@pytest.mark.parametrize("seed", [0, *map(slow, range(1, SEEDS))])
@pytest.mark.parametrize("name", LAYOUTS)
def test_a_folder_is_read_by_the_rules_and_a_stored_run_as_by_its_release(tmp_path, capsys, name, seed):
    kind, folder = generate(name, seed)
    stored = STORED[f"{name}-{seed}"]
    assert folder.checksum() == stored["files"], "the generator has changed: run make_answers.py"
    root = tmp_path / "data"
    data = folder.write(root)

    reading = read(kind, data, folder.options)
    if stored["0.7.0"] == stored["0.8.0"] and not name.startswith(OVERRULED):
        assert answer(reading, root) == stored["0.8.0"]
    assert_follows_the_rules(kind, folder, reading, root)
    lines = capsys.readouterr().err.replace(str(tmp_path), "").splitlines()
    warnings = [line for line in lines if line.startswith("warning:") and OTHER_READING.search(line)]
    for word in folder.warns_of:
        assert any(word in line for line in warnings), lines

    for release, number in FORMATS.items():
        if stored[release] != REFUSED:  # else it has stored no run
            legacy = upgrade.recipe({"format": number}, Path("config.yaml"))["legacy"]
            assert answer(read(kind, data, folder.options, legacy), root) == stored[release], release


@pytest.mark.parametrize(("keys", "indent"), [({}, ""), ({"local_steps": 1}, "  ")])
def test_only_the_earliest_runs_strip_the_spaces_before_a_line(tmp_path, keys, indent):
    (tmp_path / "train.txt").write_text("  spaces \n\ttab\t\n")
    stored = upgrade.recipe(keys, Path("config.yaml"), is_stored=True)
    text = as_tokenized(Text((tmp_path / "train.txt",)), stored["data_version"], stored["legacy"])
    assert [line.text for line in text.parts()] == [f"{indent}spaces", "\ttab\t"]
