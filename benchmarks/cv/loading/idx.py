"""Read IDX files, in which MNIST and data sets like it keep images of 28 x 28 pixels in ten classes."""

import gzip
import struct
import zlib
from pathlib import Path

import numpy as np

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.text_files import GZIP

PARTS = {part: (f"{part}-images-idx3-ubyte", f"{part}-labels-idx1-ubyte") for part in ("train", "t10k")}


def find(folder: Path, name: str) -> list[Path]:
    """Return the files that have this name in any of its usual spellings, raw or .gz."""
    paths = (folder / f"{stem}{end}" for stem in (name, name.replace("-idx", ".idx")) for end in ("", ".gz"))
    return [path for path in paths if path.is_file()]


def unpacked(path: Path) -> bytes:
    """Return the uncompressed content of a file, whatever its name: browsers unpack NAME.gz and may keep its name."""
    try:
        content = path.read_bytes()
        return gzip.decompress(content) if content.startswith(GZIP) else content
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{path} is damaged or unreadable ({error})") from error


def parse(content: bytes, file: Path, dimensions: int) -> np.ndarray:
    """Return the uint8 array in an IDX file. `file` is its name for error messages.

    The format: bytes 0, 0, 8 (for uint8) and the number of dimensions; big-endian sizes; data.
    """
    start = 4 + 4 * dimensions
    if content[:4] != bytes((0, 0, 8, dimensions)) or len(content) < start:
        raise DataError(f"{file} is not uint8 IDX in {dimensions} dimensions ({content[:4].hex()!r})")
    shape = struct.unpack_from(f">{dimensions}I", content, 4)
    size = start + int(np.prod(shape, dtype=object))
    if len(content) != size:
        what = "truncated" if len(content) < size else "too long"
        raise DataError(f"{file} is {what}: {len(content)} bytes instead of {size} for {shape}")
    return np.frombuffer(content, np.uint8, offset=start).reshape(shape)


def labelled(contents: dict[Path, bytes]) -> tuple[np.ndarray, np.ndarray]:
    """Return images, uint8 [N, 28, 28], and labels, int64 [N], from the contents of their two files."""
    first, second = contents
    images = parse(contents[first], first, 3)
    labels = parse(contents[second], second, 1)
    if images.shape != (len(labels), 28, 28) or labels.max(initial=0) > 9:
        files = f"{first} {images.shape} and {second.name} {labels.shape}"
        raise DataError(f"{files} are not images of 28 x 28 with a class each, 0 to 9")
    return images, labels.astype(np.int64)
