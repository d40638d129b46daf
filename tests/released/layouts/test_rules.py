"""The rules for reading data are frozen. Generated folders are read as 0.7.0 and 0.8.0 did, or else as the rules say.

A failure means that a change reads somebody's data differently. The answer to an odd folder is a manifest.
"""

import json
import re
from collections import Counter

import pytest
from conftest import slow

from benchmarks.asr.loading import corpora as speech
from benchmarks.common.loading.manifests import Manifests
from benchmarks.common.migrate import ManifestsOf12, ManifestsOf13
from benchmarks.cv import migrate as old_images
from benchmarks.cv.loading import layouts as images
from benchmarks.nlp.loading import corpora, labelled
from benchmarks.nlp.loading.texts import Text, as_tokenized
from benchmarks.nlp.migrate import texts as old_texts
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.migrate.data import Layouts
from released.layouts.layouts import LAYOUTS, SEEDS, generate
from released.layouts.make_answers import ANSWERS, REFUSED, answer, relative

pytestmark = pytest.mark.usefixtures("cache")

STORED = json.loads(ANSWERS.read_text())
RULES = {"0.7.0": Layouts.FORMAT_12, "0.8.0": Layouts.FORMAT_13}
MANIFESTS = {Layouts.FORMAT_12: ManifestsOf12, Layouts.FORMAT_13: ManifestsOf13, Layouts.TODAY: Manifests}
# Both releases took the numbers for the classes, but 0.6.0 took the names of the folders
OVERRULED = "class_numbers_"
OTHER_READING = re.compile(r"--set |--data-dir|--split|--train|--text-column")


def read_images(data, options, rules):
    parts = images.find_parts(data, options=images.LayoutOptions(**options), kind=old_images.LAYOUTS[rules])
    for line in parts[0].remarks + parts[1].remarks:
        say(line)
    samples = [[(str(part.path(k)), part.classes[label]) for k, label in enumerate(part.labels)] for part in parts]
    return parts[0].classes, *samples


def read_text(data, _options, rules):
    files = old_texts.corpus_files(rules, "text", data, "valid")
    found = corpora.find("text", data, "valid", may_fetch=True, files=files)
    return (), *([(line.text, "") for line in text.parts()] if text else [] for text in (found.train, found.heldout))


def read_labelled_text(data, _options, rules):
    reader = labelled.Reader(("text", "label"), say)
    if rules is Layouts.TODAY:
        train, heldout, classes = labelled.load(labelled.find(data, "valid", reader), reader)
    else:
        _, (train, heldout, classes) = old_texts.labelled_parts(rules, data, "valid", reader, None)
    return classes, train, heldout


def read_speech(data, _options, rules):
    parts = speech.find(data, None, None, finds_speakers=rules is Layouts.TODAY, manifests_class=MANIFESTS[rules])
    return (), *([(str(each.audio), " ".join(each.words)) for each in parts[name]] for name in ("train", "heldout"))


READERS = {"images": read_images, "text": read_text, "labelled text": read_labelled_text, "speech": read_speech}


def read(kind, data, options, rules=Layouts.TODAY):
    try:
        return READERS[kind](data, options, rules)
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

    for release, rules in RULES.items():
        if stored[release] != REFUSED:  # else it has stored no run
            assert answer(read(kind, data, folder.options, rules), root) == stored[release], release


@pytest.mark.parametrize(("tokenize", "indent"), [("stripped_lines", ""), ("lines", "  ")])
def test_only_stripped_lines_lose_the_spaces_before_them(tmp_path, tokenize, indent):
    (tmp_path / "train.txt").write_text("  spaces \n\ttab\t\n")
    text = as_tokenized(Text((tmp_path / "train.txt",)), tokenize)
    assert [line.text for line in text.parts()] == [f"{indent}spaces", "\ttab\t"]
