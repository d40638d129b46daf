"""Images from cameras, instruments and other programs are seen as they would be in 8 bits."""

from __future__ import annotations

import struct
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image, ImageCms, PngImagePlugin
from support.images import RAMP, write

from benchmarks.cv.loading import layouts, pixels
from benchmarks.cv.loading.pixels import Range, Ranges
from horovod_dpsgd.errors import DataError


def rgb(path: Path, ranges: Ranges = pixels.USUAL) -> np.ndarray:
    image = pixels.read_image(path, ranges)
    assert image.mode == "RGB"
    return np.asarray(image).astype(int)


@pytest.mark.parametrize(
    ("name", "kind", "white"),
    [
        ("16.png", np.uint16, 65535),
        ("16.tif", np.uint16, 65535),
        ("16.pgm", np.uint16, 65535),
        ("12-bit-camera.png", np.uint16, 4095),
        ("8-in-16.png", np.uint16, 255),
        ("mask.tif", np.int32, 1),
        ("integers.tif", np.int32, 255),
        ("large-integers.tif", np.int32, 2**31 - 1),
        ("floats-to-1.tif", np.float32, 1),
        ("floats-to-255.tif", np.float32, 255),
        ("floats.pfm", np.float32, 1),
    ],
)
def test_deep_gray_images_are_seen_as_they_would_be_in_8_bits(tmp_path, name, kind, white):
    for part in ("train", "val"):
        for place, light in (("dark", 0.4), ("light", 1.0)):
            values = light * np.where(RAMP > 0.5, 1.0, 0.0) if white == 1 and kind == np.int32 else light * RAMP
            write(tmp_path / part / place / name, (values * white).astype(kind))
    train, _ = layouts.find_parts(tmp_path)
    dark, light = (np.asarray(train.read(sample)).astype(int) for sample in (0, 1))
    if "mask" in name:
        assert set(np.unique(light)) == {0, 255}
        return
    np.testing.assert_allclose(light[..., 0], 255 * RAMP, atol=1.5)
    np.testing.assert_allclose(dark[..., 1], 102 * RAMP, atol=1.5)


@pytest.mark.parametrize(
    ("lowest", "highest", "expected"),
    [
        (0, 0.9, (0, 1)),
        (-0.02, 1.03, (0, 1)),  # resized
        (-1, 0.98, (-1, 1)),
        (0, 200.5, (0, 255)),
        (3, 900, (0, 1023)),
        (0, 16_000, (0, 16_383)),
        (-1024, 3071, (-4095, 4095)),  # computed tomography
        (0, 1e12, (0, 1e12)),
    ],
)
def test_the_range_of_pixels_is_the_usual_one_that_holds_them(lowest, highest, expected):
    assert Range.of(lowest, highest) == expected


def test_pixels_that_are_no_numbers_are_no_obstacle(tmp_path):
    path = write(tmp_path / "x.tif", np.array([[0.5, np.nan, np.inf, -np.inf, 1]], np.float32))
    assert pixels.ranges_of([pixels.deep_pixels(path)]) == Ranges(floats=Range(0, 1))
    assert rgb(path)[0, :, 0].tolist() == [128, 0, 255, 0, 255]


def test_a_range_can_be_given(tmp_path):
    path = write(tmp_path / "x.tif", np.array([[-100, 0, 100, 300, 400]], np.int32))
    assert rgb(path, Ranges(Range(-100, 300)))[0, :, 0].tolist() == [0, 64, 128, 255, 255]


def test_transparent_areas_are_white(tmp_path):
    drawing = np.zeros((2, 3, 4), np.uint8)  # black, also where it is transparent
    drawing[:, :, 3] = [255, 128, 0]
    image = Image.fromarray(drawing)
    gray = Image.fromarray(np.zeros((2, 3), np.uint8))
    for path in (
        write(tmp_path / "rgba.png", image),
        write(tmp_path / "gray.png", image.convert("LA")),
        write(tmp_path / "x.webp", image, lossless=True, exact=True),
    ):
        assert rgb(path)[0, :, 0].tolist() == [0, 127, 255], path
    assert (rgb(write(tmp_path / "one-colour.png", gray, transparency=0)) == 255).all()
    assert (rgb(write(tmp_path / "x.gif", gray.convert("P"), transparency=0)) == 255).all()


@pytest.mark.parametrize("suffix", ["jpg", "png", "webp", "tif"])
def test_photographs_are_upright(tmp_path, suffix):
    taken = Image.fromarray((255 * RAMP).astype(np.uint8))
    exif = Image.Exif()
    exif[0x0112] = 6  # rotate by 90 degrees clockwise
    found = rgb(write(tmp_path / f"x.{suffix}", taken.convert("RGB"), exif=exif))
    np.testing.assert_allclose(found[..., 0], np.rot90(255 * RAMP, -1), atol=12)


@pytest.mark.parametrize("kind", ["gray", "transparent", "16-bit"])
def test_uncompressed_tiffs_are_upright(tmp_path, kind):
    pixels = (65535 * RAMP).astype(np.uint16) if kind == "16-bit" else (255 * RAMP).astype(np.uint8)
    taken = Image.fromarray(pixels)
    found = rgb(write(tmp_path / "x.tif", taken.convert("RGBA") if kind == "transparent" else taken, tiffinfo={274: 6}))
    np.testing.assert_allclose(found[..., 0], np.rot90(255 * RAMP, -1), atol=1)


@pytest.mark.parametrize(("kind", "white"), [(np.uint8, 255), (np.uint16, 65535), (np.uint16, 4095), (np.float32, 1)])
def test_tiffs_in_which_white_is_zero_are_no_negatives(tmp_path, kind, white):
    for part in ("train", "val"):
        path = write(tmp_path / part / "cat" / "x.tif", ((1 - RAMP) * white).astype(kind))
        tag, content = struct.pack("<HHLH", 262, 3, 1, 1), path.read_bytes()  # black is zero
        assert content.count(tag) == 1
        path.write_bytes(content.replace(tag, struct.pack("<HHLH", 262, 3, 1, 0)))
    train, _ = layouts.find_parts(tmp_path)
    np.testing.assert_allclose(np.asarray(train.read(0))[..., 0], 255 * RAMP, atol=1.5)


@pytest.mark.parametrize("mode", ["1", "L", "P", "CMYK", "LAB"])
def test_other_kinds_of_colour(tmp_path, mode):
    red = Image.new("RGB", (4, 4), (250, 0, 0))
    if mode == "LAB":
        spaces = (ImageCms.createProfile(space) for space in ("sRGB", "LAB"))
        red = ImageCms.applyTransform(red, ImageCms.buildTransform(*spaces, "RGB", "LAB"))
    else:
        red = red.convert(mode)
    found = rgb(write(tmp_path / ("x.png" if mode in "1LP" else "x.tif"), red))[0, 0]
    expected = {"1": (0, 0, 0), "L": (75, 75, 75)}.get(mode, (250, 0, 0))
    np.testing.assert_allclose(found, expected, atol=6)


def test_a_large_colour_profile_or_note_is_no_damage(tmp_path):
    red = Image.new("RGB", (4, 4), (250, 0, 0))
    note = PngImagePlugin.PngInfo()
    note.add_text("workflow", "x" * 2**21, zip=True)
    for options in ({"icc_profile": bytes(2**21)}, {"pnginfo": note}):
        assert (rgb(write(tmp_path / "x.png", red, **options)) == (250, 0, 0)).all()


WHOLE = {suffix: Image.fromarray((255 * RAMP).astype(np.uint8)) for suffix in ("jpg", "png", "tif", "gif", "webp")}


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.sampled_from(sorted(WHOLE)), st.data())
def test_a_damaged_image_is_decoded_or_named(tmp_path_factory, suffix, data):
    path = write(tmp_path_factory.mktemp("images") / f"x.{suffix}", WHOLE[suffix])
    content = bytearray(path.read_bytes())
    for place in data.draw(st.lists(st.integers(0, len(content) - 1), max_size=4)):
        content[place] ^= data.draw(st.integers(1, 255))
    path.write_bytes(content[: data.draw(st.integers(0, len(content)))])
    try:
        found = pixels.read_image(path).mode
    except DataError as error:
        found = str(error)
    assert found == "RGB" or str(path) in found
