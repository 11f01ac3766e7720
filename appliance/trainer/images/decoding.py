"""Decodes an image file to RGB values from 0 to 1, or says why it can't."""

import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError

from appliance.common.clock import Clock, system_clock
from appliance.common.data_problems import DataError
from appliance.tables.report_lines import warning_line
from appliance.task_types.image_options import BitDepth
from appliance.trainer.images import headers
from appliance.trainer.images.directory import format_examples

MAX_PIXELS = 80_000_000
SURVEY_TIMEOUT_S = 30.0
"""Limit for reading a directory before training. The other images are checked when they are used."""
_FORMATS = ("JPEG", "PNG", "TIFF", "BMP", "GIF", "WEBP", "PPM", "JPEG2000", "AVIF")
"""The formats that are read. Pillow knows many more formats, and runs Ghostscript for one of them."""
_OVERSIZED = f"has over {MAX_PIXELS // 10**6} megapixels; scale it down, or cut it into tiles"
_MAX_DARK_VALUE = 16
"""Of 255: the brightest 12-bit value in a 16-bit file."""
_MAX_DARK_SHARE = 0.1
_DETAIL_SIZE = 512
_DICOM_PREAMBLE_BYTES = 128
_DICOM_MAGIC = b"DICM"


class ImageError(DataError):
    """An image is unusable. The message names the file, so it stays at the site."""


def read_image(path: Path, size: int, bit_depth: BitDepth) -> tuple[NDArray[np.float32], float | None]:
    """Return an image as [3, size, size], and its largest value if it has more than 8 bits. Raises ImageError."""
    try:
        if path.exists() and not path.is_file():  # opening a pipe would block
            raise ValueError("it is not a regular file")

        Image.init()
        formats = [name for name in _FORMATS if name in Image.OPEN]
        # Pillow warns of damaged metadata, and of sizes that are rejected here.
        # The filter stays, because ``catch_warnings`` is not safe in threads.
        warnings.filterwarnings("ignore", module=r"PIL\.")
        with (
            np.errstate(all="ignore"),
            path.open("rb") as file,  # given a path, Pillow maps the file, and garbles a rotated TIFF
        ):
            header = headers.read_header(file)
            with Image.open(file, formats=formats) as image:
                return _decode(image, header, size, bit_depth)
    except FileNotFoundError as error:
        reason = f"was removed after it was listed, or is a broken link ({error.strerror}); restore it, or try again"
    except ImageError as error:
        reason = str(error)
    except Image.DecompressionBombError:
        reason = _OVERSIZED
    except UnidentifiedImageError:
        kind = "DICOM" if _is_dicom(path) else "damaged, or in a format that can't be read"
        reason = f"is {kind}; convert it to PNG, JPEG or TIFF, or remove it"
    except MemoryError:
        raise
    except Exception as error:  # Pillow's decoders raise many types
        cause = getattr(error, "strerror", None) or error
        reason = f"can't be read ({cause}); replace or remove it"

    raise ImageError(format_examples([f"{path} {reason}"]))


def _is_dicom(path: Path) -> bool:
    with path.open("rb") as file:
        header = file.read(_DICOM_PREAMBLE_BYTES + len(_DICOM_MAGIC))
    return header[_DICOM_PREAMBLE_BYTES:] == _DICOM_MAGIC


def _decode(
    image: Image.Image, header: bytes, size: int, bit_depth: BitDepth
) -> tuple[NDArray[np.float32], float | None]:
    """Return the result of ``read_image`` for an open image. The message of an ImageError lacks the file's name."""
    if not headers.select_only_page(image):
        raise ImageError("has several pages or frames; save each as a file")
    if image.width * image.height > MAX_PIXELS:
        raise ImageError(_OVERSIZED)
    if not headers.is_supported(image):
        raise ImageError(
            "has a TIFF encoding that can't be read reliably",
            remedy="convert it to PNG, or to little-endian TIFF without separate planes",
        )

    # A transposed image no longer has its header.
    has_16_bits = headers.has_16_bits(image, header)
    is_inverted = headers.is_inverted(image)
    is_unsigned = headers.is_unsigned(image)

    image.draft(mode=None, size=(4 * size, 4 * size))  # decodes a large JPEG several times faster
    image = ImageOps.exif_transpose(image)
    if image.mode.startswith(("I", "F")):
        return _decode_deep_grey(image, size, bit_depth, is_inverted=is_inverted, is_unsigned=is_unsigned)

    if image.has_transparency_data:
        image = _on_white_background(image)
    image = image.convert("RGB")
    if has_16_bits:
        _require_full_range(image, bit_depth)

    resized = image.resize((size, size), Image.Resampling.BILINEAR)
    channels_first = np.asarray(resized, np.float32).transpose(2, 0, 1)
    pixels = np.ascontiguousarray(channels_first) / np.float32(255)
    return pixels, None


def _decode_deep_grey(
    image: Image.Image, size: int, bit_depth: BitDepth, *, is_inverted: bool, is_unsigned: bool
) -> tuple[NDArray[np.float32], float]:
    """Return a grey image of more than 8 bits as [3, size, size], and its largest value before scaling."""
    stored = np.asarray(image)
    if is_unsigned:  # Pillow reads all 32-bit integers as signed
        stored = stored.astype(np.uint32)
    values = stored.astype(np.float32)
    peak = float(values.max())

    scaled = Image.fromarray(_scale(values, bit_depth, is_float=image.mode == "F"))
    grey = np.asarray(scaled.resize((size, size), Image.Resampling.BILINEAR))
    if is_inverted:  # Pillow inverts only up to 8 bits
        grey = 1 - grey
    return np.stack([grey, grey, grey]), peak


def _on_white_background(image: Image.Image) -> Image.Image:
    background = Image.new("RGBA", image.size, "white")
    return Image.alpha_composite(background, image.convert("RGBA"))


def _require_full_range(upper_bits: Image.Image, bit_depth: BitDepth) -> None:
    """Raise ImageError unless the upper 8 bits of a 16-bit colour image are enough to represent it."""
    if bit_depth == 16:
        is_nearly_black = 0 < np.asarray(upper_bits).max() <= _MAX_DARK_VALUE
        if not is_nearly_black:
            return
    raise ImageError(
        "has 16-bit color or alpha, of which only the upper 8 bits can be read; that needs values over the "
        "whole range, and bit_depth = 16. Convert it to 8 bits, or to 16-bit gray"
    )


def _scale(values: NDArray[np.float32], bit_depth: BitDepth, *, is_float: bool) -> NDArray[np.float32]:
    """Scale pixel values to the range from 0 to 1. Raises ImageError if they don't fit the bit depth."""
    low = float(values.min())
    high = float(values.max())
    if not np.isfinite([low, high]).all():
        raise ImageError("has NaN or infinite pixels", remedy="replace or remove it")

    if bit_depth == "min-max":
        span = high - low if high > low else 1
        return (values - np.float32(low)) / np.float32(span)

    limit = 1 if is_float else 2**bit_depth - 1
    if low < 0 or high > limit:
        fits_16_bits = not is_float and low >= 0 and high < 2**16
        depth = 16 if fits_16_bits else '"min-max"'
        raise ImageError(
            f"has values from {low:g} to {high:g}, outside 0 to {limit}; the study needs bit_depth = {depth}"
        )
    return values / np.float32(limit)


@dataclass(slots=True)
class Survey:
    """The result of reading images.

    Attributes:
        count: the number of images that were tried.
        errors: the message for each unusable image.
        peaks: the largest value in each grey image of more than 8 bits.
        dark: the paths of the other images that are nearly black.
    """

    count: int = 0
    errors: list[str] = field(default_factory=list)
    peaks: list[float] = field(default_factory=list)
    dark: list[str] = field(default_factory=list)

    def read(self, path: Path, size: int, bit_depth: BitDepth) -> NDArray[np.float32] | None:
        """Record an image, and return its pixels if it is usable."""
        self.count += 1
        try:
            pixels, peak = read_image(path, size, bit_depth)
            detailed = pixels
            if peak is None and _is_dark(pixels):  # resizing dims small bright objects
                detailed, _ = read_image(path, _DETAIL_SIZE, bit_depth)
        except ImageError as error:
            self.errors.append(str(error))
            return None

        if peak is not None:
            self.peaks.append(peak)
        elif _is_dark(detailed):
            self.dark.append(str(path))
        return pixels

    @property
    def peak(self) -> float:
        """The largest value in the images of more than 8 bits, or 0."""
        return max(self.peaks, default=0.0)

    @property
    def bit_depth(self) -> int:
        return _smallest_depth(self.peak)

    def depth_warnings(self, bit_depth: BitDepth) -> list[str]:
        """Return warnings if more than a few images are nearly black at this depth."""
        lines: list[str] = []
        if len(self.dark) > _MAX_DARK_SHARE * self.count:
            text = f"{len(self.dark)} of {self.count} images are nearly black; check how they were exported"
            lines.append(warning_line(f"{text}: {format_examples(sorted(self.dark))}"))
        if bit_depth == "min-max":
            return lines

        dark_peaks = [peak for peak in self.peaks if 1 < peak < 2 ** (bit_depth - 3)]
        if len(dark_peaks) > _MAX_DARK_SHARE * len(self.peaks):
            peak = max(dark_peaks)
            text = (
                f"{len(dark_peaks)} of {len(self.peaks)} 16-bit images reach only {peak:g} of {2**bit_depth - 1}, so "
                f'they are nearly black; they need bit_depth = {_smallest_depth(peak)}, or "min-max" if depths differ'
            )
            lines.append(warning_line(text))
        return lines

    @property
    def error_text(self) -> str:
        examples = format_examples(self.errors, separator=". ")
        return f"{len(self.errors)} of {self.count} images can't be used: {examples}"


def _is_dark(pixels: NDArray[np.float32]) -> bool:
    return 0 < round(255 * float(pixels.max())) <= _MAX_DARK_VALUE


def _smallest_depth(peak: float) -> int:
    """Return the smallest usual depth that holds a value. Floating-point images, from 0 to 1, don't count."""
    for bits in (8, 10, 12, 14):
        if 1 < peak < 2**bits:
            return bits
    return 16


def survey_images(paths: Sequence[Path], bit_depth: BitDepth, clock: Clock = system_clock) -> Survey:
    """Decode images for up to ``SURVEY_TIMEOUT_S``, in an order that covers all classes."""
    survey = Survey()
    deadline = clock() + SURVEY_TIMEOUT_S
    order = np.random.default_rng(seed=0).permutation(len(paths))
    for index in order.tolist():
        if clock() > deadline:
            break
        survey.read(paths[index], size=16, bit_depth=bit_depth)

    survey.errors.sort()
    return survey
