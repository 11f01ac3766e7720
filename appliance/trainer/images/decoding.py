"""Decodes an image file to RGB values from 0 to 1, or says why it can't."""

import re
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError

from appliance.common.clock import Clock, system_clock
from appliance.common.data_problems import DataError
from appliance.config.image_options import BitDepth
from appliance.tables.report_lines import warning_line
from appliance.trainer.images.directory import format_examples

MAX_PIXELS = 80_000_000
SURVEY_TIMEOUT_S = 30.0
"""Limit for reading a directory before training. The other images are checked when they are used."""
_FORMATS = ("JPEG", "PNG", "TIFF", "BMP", "GIF", "WEBP", "PPM", "JPEG2000", "AVIF")
"""Pillow knows many more, and runs Ghostscript for one of them."""
_OVERSIZED = f"has over {MAX_PIXELS // 10**6} megapixels; scale it down, or cut it into tiles"
_PHOTOMETRIC_TAG, _WHITE_IS_ZERO = 262, 0


class ImageError(DataError):
    """An image is unusable. The message names the file, so it stays at the site."""


def read_image(path: Path, size: int, bit_depth: BitDepth) -> tuple[NDArray[np.float32], float | None]:
    """Return an image as [3, size, size], and its largest value if it has more than 8 bits. Raises ImageError."""
    try:
        if path.exists() and not path.is_file():  # opening a pipe would block
            raise ValueError("it is not a regular file")
        Image.init()
        # Pillow warns of damaged metadata, and of sizes that are rejected here.
        with (
            warnings.catch_warnings(action="ignore"),
            path.open("rb") as file,  # given a path, Pillow maps the file, and garbles a rotated TIFF
            Image.open(file, formats=[each for each in _FORMATS if each in Image.OPEN]) as image,
        ):
            return _decode(image, size, bit_depth)
    except ImageError as error:
        reason = str(error)
    except Image.DecompressionBombError:
        reason = _OVERSIZED
    except UnidentifiedImageError:
        with path.open("rb") as file:
            kind = "DICOM" if file.read(132)[128:] == b"DICM" else "damaged, or in a format that can't be read"
        reason = f"is {kind}; convert it to PNG, JPEG or TIFF, or remove it"
    except MemoryError:
        raise
    except Exception as error:  # Pillow's decoders raise many types
        reason = f"can't be read ({getattr(error, 'strerror', None) or error}); replace or remove it"
    raise ImageError(format_examples([f"{path} {reason}"]))


def _decode(image: Image.Image, size: int, bit_depth: BitDepth) -> tuple[NDArray[np.float32], float | None]:
    if image.width * image.height > MAX_PIXELS:
        raise ImageError(_OVERSIZED)
    if image.format != "MPO" and getattr(image, "is_animated", False):  # MPO is a camera's JPEG with previews
        raise ImageError("has several pages or frames; save each as a file")
    has_16_bit_colour = re.search(r"(RGB[AaX]?|LA|CMYK);16", str(getattr(image, "tile", "")))
    is_inverted = getattr(image, "tag_v2", {}).get(_PHOTOMETRIC_TAG) == _WHITE_IS_ZERO
    image.draft(None, (4 * size, 4 * size))  # decodes a large JPEG several times faster
    image = ImageOps.exif_transpose(image)
    if image.mode.startswith(("I", "F")):
        values = np.array(image, np.float32)
        peak = float(values.max())
        scaled = Image.fromarray(_scale(values, bit_depth, is_float=image.mode == "F"))
        grey = np.asarray(scaled.resize((size, size), Image.Resampling.BILINEAR))
        return np.stack([1 - grey if is_inverted else grey] * 3), peak  # Pillow inverts only up to 8 bits
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    image = image.convert("RGB")
    if has_16_bit_colour and (bit_depth != 16 or 0 < np.asarray(image).max() < 16):
        raise ImageError(
            "has 16-bit colour or alpha, of which only the upper 8 bits can be read; that needs values over the "
            "whole range, and bit_depth = 16. Convert it to 8 bits, or to 16-bit grey"
        )
    pixels = np.asarray(image.resize((size, size), Image.Resampling.BILINEAR), np.float32)
    return np.ascontiguousarray(pixels.transpose(2, 0, 1)) / np.float32(255), None


def _scale(values: NDArray[np.float32], bit_depth: BitDepth, *, is_float: bool) -> NDArray[np.float32]:
    low, high = float(values.min()), float(values.max())
    if not np.isfinite([low, high]).all():
        raise ImageError("has NaN or infinite pixels; replace or remove it")
    if bit_depth == "min-max":
        return (values - np.float32(low)) / np.float32(high - low or 1)
    limit = 1 if is_float else 2**bit_depth - 1
    if low < 0 or high > limit:
        depth = 16 if low >= 0 and high < 2**16 and not is_float else '"min-max"'
        raise ImageError(
            f"has values from {low:g} to {high:g}, outside 0 to {limit}; the study needs bit_depth = {depth}"
        )
    return values / np.float32(limit)


@dataclass(slots=True)
class Survey:
    """The result of reading images.

    Attributes:
        count: the number of images that were tried.
        errors: the message for each unusable one.
        peak: the largest value in the images of more than 8 bits, or 0.
    """

    count: int = 0
    errors: list[str] = field(default_factory=list)
    peak: float = 0.0

    def read(self, path: Path, size: int, bit_depth: BitDepth) -> NDArray[np.float32] | None:
        """Record an image, and return its pixels if it is usable."""
        self.count += 1
        try:
            pixels, peak = read_image(path, size, bit_depth)
        except ImageError as error:
            self.errors.append(str(error))
            return None
        self.peak = max(self.peak, peak or 0)
        return pixels

    @property
    def bit_depth(self) -> int:
        """The smallest usual depth that holds ``peak``. Floating-point images, from 0 to 1, don't count."""
        return next((bits for bits in (8, 10, 12, 14) if 1 < self.peak < 2**bits), 16)

    def depth_warnings(self, bit_depth: BitDepth) -> list[str]:
        """Return a warning if the images use so little of this depth that they are nearly black."""
        if bit_depth == "min-max" or not 1 < self.peak < 2 ** (bit_depth - 3):
            return []
        text = f"the 16-bit images reach only {self.peak:g} of {2**bit_depth - 1}, so they are nearly black"
        return [warning_line(f'{text}; they need bit_depth = {self.bit_depth}, or "min-max" if the sites differ')]

    @property
    def error_text(self) -> str:
        return f"{len(self.errors)} of {self.count} images can't be used: {format_examples(self.errors, '. ')}"


def survey_images(paths: Sequence[Path], bit_depth: BitDepth, clock: Clock = system_clock) -> Survey:
    """Decode images for up to ``SURVEY_TIMEOUT_S``, in an order that covers all classes."""
    survey, deadline = Survey(), clock() + SURVEY_TIMEOUT_S
    for index in np.random.default_rng(0).permutation(len(paths)):
        if clock() > deadline:
            break
        survey.read(paths[index], 16, bit_depth)
    survey.errors.sort()
    return survey
