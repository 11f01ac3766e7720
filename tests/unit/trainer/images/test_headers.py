"""An image in any encoding is decoded correctly, or refused."""

import io
import itertools
import struct
import zlib

import numpy as np
import pytest
from PIL import Image, TiffImagePlugin

from appliance.trainer.images.decoding import ImageError, read_image, survey_images
from tests.unit.trainer.images.samples import save

RAMP = np.linspace(0, 1, 256).reshape(16, 16) ** 2


def tiff(values, order, photometric, planar, compression):
    """Return a TIFF file of [height, width, channels], in encodings that Pillow can't write."""
    channels = values.shape[2]
    values = values.astype(values.dtype.newbyteorder(order))
    strips = [values.tobytes()]
    if planar == 2:
        strips = [values[..., channel].tobytes() for channel in range(channels)]
    if compression == 8:
        strips = [zlib.compress(strip) for strip in strips]

    lengths = [len(strip) for strip in strips]
    tags = {256: [16], 257: [16], 258: [8 * values.itemsize] * channels, 259: [compression], 262: [photometric]}
    tags |= {273: np.cumsum([8, *lengths[:-1]]), 277: [channels], 278: [16], 279: lengths, 284: [planar]}
    if channels in (2, 4):
        tags[338] = [2]
    tags[339] = ["uif".index(values.dtype.kind) + 1] * channels

    body = b"".join(strips)
    entries = struct.pack(f"{order}H", len(tags))
    for tag, numbers in tags.items():
        content = struct.pack(f"{order}{len(numbers)}H", *numbers)
        entries += struct.pack(f"{order}HHI", tag, 3, len(numbers))
        if len(content) > 4:
            entries += struct.pack(f"{order}I", 8 + len(body))
            body += content
        else:
            entries += content.ljust(4, b"\0")
    prefix = b"II" if order == "<" else b"MM"
    return prefix + struct.pack(f"{order}HI", 42, 8 + len(body)) + body + entries + bytes(4)


def ramp(dtype, photometric, channels):
    values = np.stack([RAMP] * channels, axis=-1)
    if photometric == 0:
        values = 1 - values
    if channels in (2, 4):
        values[..., -1] = 1
    if dtype[0] != "f":
        limits = np.iinfo(dtype)
        values = limits.min + values * (limits.max - limits.min)
    return values.astype(dtype)


@pytest.mark.parametrize("dtype", ["u1", "i1", "u2", "i2", "u4", "i4", "f4"])
def test_tiff_ramp_is_read_as_a_ramp_or_refused(tmp_path, dtype):
    path = tmp_path / "a.tif"
    colours = [(0, 1), (1, 1), (1, 2), (2, 3), (2, 4)]
    errors = {}
    for case in itertools.product(colours, "<>", (1, 2), (1, 8)):
        (photometric, channels), order, planar, compression = case
        path.write_bytes(tiff(ramp(dtype, photometric, channels), order, photometric, planar, compression))
        try:
            pixels, _ = read_image(path, 16, "min-max" if channels == 1 else 16)
        except ImageError:
            continue
        errors[case] = abs(pixels - RAMP).max()

    assert [case for case, error in errors.items() if error > 0.01] == []
    assert (((1, 1), "<", 1, 8) in errors) == (dtype != "i1")


@pytest.mark.parametrize("colours", [("red", "blue"), ("blue", "red")])
def test_tiff_thumbnail_is_ignored(tmp_path, colours):
    content = io.BytesIO()  # the writer's finalizer would fail on a closed file
    with TiffImagePlugin.AppendingTiffWriter(content, new=True) as file:
        for colour in colours:
            size = 4 if colour == "blue" else 32
            Image.new("RGB", (size, size), colour).save(file, "TIFF", tiffinfo={254: int(colour == "blue")})
            file.newFrame()
    (tmp_path / "a.tif").write_bytes(content.getvalue())

    assert read_image(tmp_path / "a.tif", 16, 16)[0].mean((1, 2)).tolist() == [1, 0, 0]


def test_12_bit_colour_in_ppm_needs_its_own_maximum(tmp_path):
    path = tmp_path / "a.ppm"
    path.write_bytes(b"P6 1 1 4095\n" + struct.pack(">3H", 4095, 0, 0))
    assert read_image(path, 16, 16)[0].max() == 1

    path.write_bytes(b"P6 1 1 65535\n" + struct.pack(">3H", 4095, 0, 0))
    with pytest.raises(ImageError, match="16-bit color"):
        read_image(path, 16, 16)


def test_16_bit_colour_in_jpeg_2000_is_recognized(tmp_path):
    path = save(tmp_path / "a.j2k")
    assert read_image(path, 16, 12)[0].max() == 1

    path.write_bytes(path.read_bytes().replace(b"\x07\x01\x01" * 3, b"\x0f\x01\x01" * 3))
    with pytest.raises(ImageError, match="16-bit color"):
        read_image(path, 16, 12)


@pytest.mark.parametrize(("dtype", "dark", "bright"), [("u2", 4095, 65535), ("u1", 15, 255)])
def test_one_bright_file_does_not_hide_that_the_others_are_black(tmp_path, dtype, dark, bright):
    dark, bright = (
        save(tmp_path / f"{top}.png", Image.fromarray(np.full((8, 8), top, dtype))) for top in (dark, bright)
    )

    [warning] = survey_images([dark] * 20 + [bright], 16).depth_warnings(16)
    assert "20 of 21" in warning
    assert not survey_images([bright] * 20 + [dark], 16).depth_warnings(16)
