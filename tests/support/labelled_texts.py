"""A few labelled texts, and a vocabulary for them."""

import csv
import io

ROWS = [('calm, "flat"; sea', "2"), ("calm\ncalm", "2"), ("gale", "10"), ("gale gale gale", "10"), ("sea gale", "10")]
TOKENS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "calm", "gale", "sea"]


def as_csv(rows=ROWS, header=("text", "label"), **dialect):
    csv.writer(file := io.StringIO(), **dialect).writerows([header, *rows])
    return file.getvalue()
