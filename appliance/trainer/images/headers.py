"""Reads from an image's header whether Pillow can decode it. Pillow garbles some encodings without an error."""

from typing import IO

from PIL import Image
from PIL.ExifTags import Base as Tag
from PIL.PpmImagePlugin import PpmImageFile
from PIL.TiffImagePlugin import TiffImageFile

# Values of TIFF tags.
_WHITE_IS_ZERO = 0
_BLACK_IS_ZERO = 1
_RGB = 2
_PALETTE = 3
_CMYK = 5
_YCBCR = 6
_UNSIGNED = 1
_UNCOMPRESSED = 1
_SEPARATE_PLANES = 2
_REVERSED_BITS = 2
_REDUCED_RESOLUTION = 1

_MAX_PAGES = 32
"""More than the levels of any pyramid."""
_HEADER_BYTES = 2**16
_PNG_DEPTH_OFFSET = 24
_JPEG2000_START = b"\xff\x4f\xff\x51"
_JPEG2000_DEPTH_OFFSET = 42


def select_only_page(image: Image.Image) -> bool:
    """Go to the page that is not a thumbnail. Return False if the file has several such pages or frames."""
    if image.format == "MPO" or not getattr(image, "is_animated", False):  # MPO is a camera's JPEG with previews
        return True
    if not isinstance(image, TiffImageFile) or image.n_frames > _MAX_PAGES:
        return False

    full_pages = []
    for page in range(image.n_frames):
        image.seek(page)
        if not image.tag_v2.get(Tag.NewSubfileType, 0) & _REDUCED_RESOLUTION:
            full_pages.append(page)
    if len(full_pages) != 1:
        return False

    image.seek(full_pages[0])
    return True


def is_supported(image: Image.Image) -> bool:
    """Return False for a TIFF file, unless Pillow is known to decode its combination of tags correctly."""
    if not isinstance(image, TiffImageFile):
        return True

    tags = image.tag_v2
    bits = _tiff_bits(image)
    colours = tags.get(Tag.PhotometricInterpretation, _WHITE_IS_ZERO)
    is_compressed = tags.get(Tag.Compression, _UNCOMPRESSED) != _UNCOMPRESSED
    has_planes = tags.get(Tag.PlanarConfiguration) == _SEPARATE_PLANES

    if has_planes and not is_compressed:
        has_plain_bytes = bits == 8 and is_unsigned(image) and tags.get(Tag.FillOrder) != _REVERSED_BITS
        return has_plain_bytes and colours in (_BLACK_IS_ZERO, _RGB, _PALETTE, _CMYK)
    if has_planes and len(image.getbands()) == 2:
        return False
    if colours == _YCBCR:
        return is_compressed or image.mode != "RGB"
    if is_unsigned(image):
        return True

    is_swapped_twice = is_compressed and tags.prefix == b"MM"  # by libtiff, and then by Pillow
    return bits > 8 and not is_swapped_twice


def is_unsigned(image: Image.Image) -> bool:
    """Return whether an image is a TIFF file of unsigned integers."""
    if not isinstance(image, TiffImageFile):
        return False
    formats = image.tag_v2.get(Tag.SampleFormat, (_UNSIGNED,))
    return set(formats) == {_UNSIGNED}


def is_inverted(image: Image.Image) -> bool:
    """Return whether 0 stands for white."""
    return isinstance(image, TiffImageFile) and image.tag_v2.get(Tag.PhotometricInterpretation) == _WHITE_IS_ZERO


def read_header(file: IO[bytes]) -> bytes:
    """Return the start of a file for ``has_16_bits``, and rewind the file."""
    header = file.read(_HEADER_BYTES)
    file.seek(0)
    return header


def has_16_bits(image: Image.Image, header: bytes) -> bool:
    """Return whether a file has 16 bits for each channel. The mode of a colour image does not show that."""
    if isinstance(image, TiffImageFile):
        return _tiff_bits(image) == 16
    if image.format == "PNG":
        return header[_PNG_DEPTH_OFFSET] == 16
    if isinstance(image, PpmImageFile):
        arguments = image.tile[0].args
        return isinstance(arguments, tuple) and arguments[-1] == 2**16 - 1  # the declared maximum
    if image.format == "JPEG2000" and _JPEG2000_START in header:
        position = header.index(_JPEG2000_START) + _JPEG2000_DEPTH_OFFSET
        return header[position : position + 1] == bytes([16 - 1])
    return False


def _tiff_bits(image: TiffImageFile) -> int:
    return int(max(image.tag_v2.get(Tag.BitsPerSample, (1,))))
