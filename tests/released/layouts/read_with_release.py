"""Read data folders with the code of a release, which is on PYTHONPATH. make_answers.py runs this.

The input is a JSON list of [kind, path, options], and the output one of [classes, train, heldout], or null if refused.
"""

import json
import sys
from pathlib import Path

from benchmarks.asr import corpora as speech
from benchmarks.cv import layouts
from benchmarks.nlp import corpora, labelled
from horovod_dpsgd.errors import DataError

COLUMNS = ("text", "label")


def read_images(data, options):
    parts = layouts.find_parts(data, options=layouts.LayoutOptions(**options))
    samples = [[(str(part.path(k)), part.classes[label]) for k, label in enumerate(part.labels)] for part in parts]
    return parts[0].classes, *samples


def read_text(data, _options):
    found = corpora.find("text", data, "valid", may_fetch=False)
    return (), *([(line.text, "") for line in text.parts()] if text else [] for text in (found.train, found.heldout))


def read_labelled_text(data, _options):
    if hasattr(labelled, "Reader"):
        reader = labelled.Reader(COLUMNS, say=len)
        train, heldout, classes = labelled.load(labelled.find(data, "valid", reader), reader)
    else:  # 0.7.0
        train, heldout, classes = labelled.load(data, "valid", COLUMNS, say=len)
    return classes, train, heldout


def read_speech(data, _options):
    parts = speech.find(data, None, None)
    return (), *([(str(each.audio), " ".join(each.words)) for each in parts[name]] for name in ("train", "heldout"))


READERS = {"images": read_images, "text": read_text, "labelled text": read_labelled_text, "speech": read_speech}


def read(kind, path, options):
    try:
        return READERS[kind](Path(path), options)
    except DataError:
        return None


if __name__ == "__main__":
    json.dump([read(*folder) for folder in json.load(sys.stdin)], sys.stdout)
