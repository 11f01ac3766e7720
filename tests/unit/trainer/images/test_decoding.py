"""Each kind of image file gives the right pixels, or an error that names it."""

import os
import struct
import zlib

import numpy as np
import pytest
from PIL import Image

from appliance.trainer.images.decoding import ImageError, read_image, survey_images
from tests.unit.trainer.images.samples import save


def grey(value, dtype=np.uint16):
    return Image.fromarray(np.full((8, 8), value, dtype))


def palette(**info):
    image = Image.new("P", (8, 8), 1)
    image.putpalette([0, 0, 0, 0, 0, 255])
    image.info |= info
    return image


def png(width, height, depth, colour, rows):
    """Return a PNG that Pillow can't write."""
    header = struct.pack(">IIBBBBB", width, height, depth, colour, 0, 0, 0)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(rows), b"IEND")
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each)) for each in chunks
    )


@pytest.mark.parametrize(
    ("name", "image", "depth", "expected"),
    [
        ("a.JPG", Image.new("RGB", (300, 70), "red"), 16, (1, 0, 0)),
        ("a.webp", Image.new("RGB", (9, 9), "white"), 16, (1, 1, 1)),
        ("a.bmp", Image.new("1", (3, 5), 1), 16, (1, 1, 1)),
        ("a.png", grey(51, np.uint8), 12, (0.2,) * 3),
        ("a.png", grey(13107), 16, (0.2,) * 3),
        ("a.png", grey(819), 12, (0.2,) * 3),
        ("a.pgm", grey(819), 12, (0.2,) * 3),
        ("a.tif", grey(819, ">u2"), 12, (0.2,) * 3),
        ("a.tif", grey(819, np.int32), 12, (0.2,) * 3),
        ("a.tif", grey(0.2, np.float32), 16, (0.2,) * 3),
        ("a.gif", palette(), 16, (0, 0, 1)),
        ("a.png", palette(transparency=1), 16, (1, 1, 1)),
        ("a.png", Image.new("RGBA", (8, 8), (255, 0, 0, 51)), 16, (1, 0.8, 0.8)),
        ("a.png", Image.new("LA", (8, 8), (0, 0)), 16, (1, 1, 1)),
        ("a.jpg", Image.new("CMYK", (8, 8), (255, 0, 0, 0)), 16, (0, 1, 1)),
    ],
)
def test_image_gives_its_colour(tmp_path, name, image, depth, expected):
    pixels, _ = read_image(save(tmp_path / name, image), 16, depth)
    assert (pixels.shape, pixels.dtype) == ((3, 16, 16), np.float32)
    np.testing.assert_allclose(pixels, np.broadcast_to(np.reshape(expected, (3, 1, 1)), pixels.shape), atol=0.01)


@pytest.mark.parametrize("name", ["a.jpg", "a.png", "a.tif"])
def test_exif_orientation_is_applied(tmp_path, name):
    image, exif = Image.new("L", (64, 32)), Image.Exif()
    image.paste(255, (0, 0, 32, 32))
    exif[0x0112] = 6  # the left side is the top
    pixels, _ = read_image(save(tmp_path / name, image, exif=exif), 16, 16)
    assert pixels[:, :6].min() > 0.9
    assert pixels[:, 10:].max() < 0.1


def test_16_bit_values_keep_their_precision_and_polarity(tmp_path):
    assert read_image(save(tmp_path / "a.png", grey(3)), 16, 16)[0].mean() == pytest.approx(3 / 65535)
    inverted = save(tmp_path / "a.tif", grey(13107), tiffinfo={262: 0})
    assert read_image(inverted, 16, 16)[0].mean() == pytest.approx(0.8)


def test_min_max_stretches_negative_values(tmp_path):
    values = np.tile(np.array([-1000, 0, 3000, 3000], np.int32), (16, 4))
    pixels, _ = read_image(save(tmp_path / "a.tif", Image.fromarray(values)), 16, "min-max")
    assert pixels[0, 0, :3].tolist() == [0, 0.25, 1]


def test_16_bit_colour_is_read_only_over_the_whole_range(tmp_path):
    path = tmp_path / "a.png"
    path.write_bytes(png(1, 1, 16, 2, b"\0" + struct.pack(">3H", 65535, 0, 13107)))
    np.testing.assert_allclose(read_image(path, 16, 16)[0][:, 0, 0], (1, 0, 0.2))
    path.write_bytes(png(1, 1, 16, 2, b"\0" + struct.pack(">3H", 4095, 0, 819)))
    for depth in (12, 16):
        with pytest.raises(ImageError, match="16-bit color"):
            read_image(path, 16, depth)


@pytest.mark.parametrize(
    ("write", "cause"),
    [
        (lambda path: path.write_bytes(b""), "damaged"),
        (lambda path: path.write_bytes(save(path, format="JPEG").read_bytes()[:-12]), "truncated"),
        (lambda path: path.write_bytes(bytes(128) + b"DICM"), "DICOM"),
        (lambda path: path.write_bytes(b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 9 9\n"), "format"),
        (lambda path: path.write_bytes(png(10_000, 10_000, 8, 0, b"")), "megapixels"),
        (lambda path: path.write_bytes(png(100_000, 100_000, 8, 0, b"")), "megapixels"),
        (lambda path: save(path, grey(4096), format="PNG"), "bit_depth = 16"),
        (lambda path: save(path, grey(-1, np.int32), format="TIFF"), "min-max"),
        (lambda path: save(path, grey(np.nan, np.float32), format="TIFF"), "NaN"),
        (lambda path: save(path, format="TIFF", save_all=True, append_images=[grey(1)]), "pages"),
        (lambda path: path.symlink_to("absent"), "No such file"),
        (os.mkfifo, "regular file"),
    ],
)
def test_unusable_image_is_named_with_its_cause(tmp_path, write, cause):
    write(tmp_path / "scan7")
    with pytest.raises(ImageError, match=f"scan7 .*{cause}"):
        read_image(tmp_path / "scan7", 16, 12)


def test_survey_finds_the_depth_and_ends_at_its_deadline(tmp_path):
    paths = [save(tmp_path / f"{value}.png", grey(value)) for value in (900, 4000)]
    survey = survey_images(paths, 16)
    assert survey.bit_depth == 12
    assert [len(survey.depth_warnings(depth)) for depth in (12, 16, "min-max")] == [0, 1, 0]
    assert survey_images(paths, 16, iter([0, 1, 99]).__next__).count == 1
