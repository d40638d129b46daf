"""A tiny data set of images, written in any layout."""

import io
import json
from pathlib import Path

import pyarrow.parquet
from PIL import Image

CLASSES = ("car", "train")  # a class may have the name of a split
SAMPLES = [{"n": n, "id": f"{n:03}", "label": CLASSES[n % 2], "split": "train" if n < 30 else "val"} for n in range(40)]


def png(level: int, size: int = 4) -> bytes:
    Image.new("L", (size, size), level).save(buffer := io.BytesIO(), "PNG")
    return buffer.getvalue()


def append(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(content)


def write(root: Path, image: str, table: str = "", header: str = "", row: str = "") -> Path:
    """Write the samples in reverse order. The arguments are templates for the keys of a sample."""
    for sample in reversed(SAMPLES):
        keys = sample | {"Split": sample["split"].title(), "part": sample["n"] % 3, "own": f"{sample['n'] % 30:02}"}
        append(root / image.format(**keys), png(sample["n"]))
        if table:
            path = root / table.format(**keys)
            append(path, (("" if path.exists() else f"{header}\r\n") + row.format(**keys) + "\r\n").encode())
    return root


def write_parquet(path: Path, samples, names=CLASSES, labelled: bool = True) -> None:
    rows = [
        {"img": {"bytes": png(s["n"]), "path": f"{s['id']}.png"}, "label": names.index(s["label"]) if labelled else -1}
        for s in samples
    ]
    schema = {"huggingface": json.dumps({"info": {"features": {"label": {"names": names}}}})}
    path.parent.mkdir(parents=True, exist_ok=True)
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows, metadata=schema), path)
