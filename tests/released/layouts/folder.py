"""A generated data folder, together with what the rules of docs/data.md make of it."""

import json
import random
import zlib
from collections.abc import Sequence
from pathlib import Path

Sample = tuple[str, str]  # a file or a text, and its label or transcript
ANIMALS = ("ant", "bee", "cat", "dog", "eel", "owl")
WORDS = ("anchor", "barley", "copper", "drizzle", "ember", "fennel", "gravel", "harbor", "ivory", "juniper")


class Folder:
    """The files of a data set. A layout of `layouts.py` adds them, and says how they should be read.

    Attributes:
        data: The table that the user passes as --data-dir, or "" for the folder.
        options: The user's data_options.
        train: The samples to train on. If `heldout` is None, a tenth of them is to be held out.
        heldout: The samples of the split that is to be held out.
        is_refused: Whether the rules refuse the folder.
        warns_of: Names that a warning must have, together with the way to the other reading.
    """

    def __init__(self, layout: str, seed: int) -> None:
        self.rng = random.Random(f"{layout} {seed}")
        self._seed = seed
        self._of_layout = random.Random(layout)
        self.classes = sorted(self.rng.sample(ANIMALS, self.rng.randint(2, 4)))
        self.files: dict[str, bytes] = {}
        self.data = ""
        self.options: dict[str, object] = {}
        self.train: list[Sample] = []
        self.heldout: list[Sample] | None = None
        self.is_refused = False
        self.warns_of: list[str] = []

    def pick(self, *choices):
        """Return a random choice. Consecutive seeds of a layout get different ones, so that a few try them all."""
        turns = list(choices) * (1 + 3 // len(choices))
        self._of_layout.shuffle(turns)
        return turns[self._seed % len(turns)]

    def sentence(self) -> str:
        return " ".join(self.rng.choices(WORDS, k=8))

    def images(self, folder: str, count: int) -> list[str]:
        names = [f"{folder}/p{len(self.files) + number}.pgm" for number in range(count)]
        for name in names:
            self.files[name] = b"P5 4 4 255\n" + self.rng.randbytes(16)
        return names

    def class_folders(self, parent: str = "", least: int = 10) -> list[Sample]:
        """Add a folder of `least` to `least + 2` images for each class."""
        return [
            (name, label)
            for label in self.classes
            for name in self.images(f"{parent}{label}", least + self.rng.randint(0, 2))
        ]

    def loose_images(self, folder: str, count: int = 24) -> list[Sample]:
        return self.labelled(self.images(folder, count))

    def labelled(self, names: Sequence[str], classes: Sequence[str] = ()) -> list[Sample]:
        classes = classes or self.classes
        return [(name, classes[number % len(classes)]) for number, name in enumerate(names)]

    def texts(self, count: int = 24) -> list[Sample]:
        return self.labelled([self.sentence() for _ in range(count)])

    def recordings(self, folder: str, count: int = 12) -> list[Sample]:
        """Add empty recordings, since only their names are read."""
        names = [f"{folder}/r{len(self.files) + number}.wav" for number in range(count)]
        self.files.update(dict.fromkeys(names, b""))
        return [(name, self.sentence()) for name in names]

    def lines(self, name: str, lines: Sequence[str]) -> None:
        self.files[name] = "".join(f"{line}\n" for line in lines).encode()

    def table(self, name: str, header: str, rows: Sequence[Sequence[object]]) -> str:
        """Add a table, and return its name. One without a suffix gets a random format. header: may be empty."""
        if "." not in name:
            name += self.pick(".csv", ".tsv", ".jsonl")
        columns = header.split()
        if name.endswith(".jsonl"):
            self.lines(name, [json.dumps(dict(zip(columns, row, strict=True))) for row in rows])
        else:
            separator = {"csv": ",", "tsv": "\t", "txt": " "}[name.rpartition(".")[2]]
            self.lines(name, [separator.join(map(str, row)) for row in [columns, *rows] if row])
        return name

    def write(self, root: Path) -> Path:
        """Create the files, and return the path that the user gives."""
        for parent in {(root / name).parent for name in self.files}:
            parent.mkdir(parents=True, exist_ok=True)
        for name, content in self.files.items():
            (root / name).write_bytes(content)
        return root / self.data

    def checksum(self) -> str:
        return checksum((sorted(self.files.items()), self.data, self.options))


def checksum(value: object) -> str:
    return f"{zlib.crc32(repr(value).encode()):08x}"
