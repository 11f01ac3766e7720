"""The bytes of a file, decompressed if necessary."""

import io
import lzma
import shutil
import zipfile
from pathlib import Path

import pyarrow as pa

from appliance.common.errors import OperatorError

_HEAD_BYTES = 4096
_BZIP2_MAGICS = [b"BZh%d1AY&SY" % level for level in range(1, 10)]
_ARROW_CODECS = {
    b"\x1f\x8b": "gzip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\x04\x22\x4d\x18": "lz4",
    **dict.fromkeys(_BZIP2_MAGICS, "bz2"),
}
"""The compression formats that PyArrow reads, by their magic bytes."""
_XZ_MAGIC = b"\xfd7zXZ\0"
ZIP_MAGIC = b"PK\x03\x04"
_ZIP_ENCRYPTED_FLAG = 1


class ByteStream:
    """A file that can be read repeatedly. Its compression is recognized by its content, not by its name."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("rb") as file:
            magic = file.read(16)

        self._codec = _arrow_codec(magic)
        self._content: pa.Buffer | None = None
        if magic.startswith(_XZ_MAGIC):
            with lzma.open(path) as packed:
                self._content = _to_buffer(packed)
        elif magic.startswith(ZIP_MAGIC):
            self._content = _only_member(path)

    def open_native(self) -> pa.NativeFile:
        """Open the content as a stream that PyArrow's threads can read without Python."""
        source = self.path if self._content is None else self._content
        return pa.input_stream(source, compression=self._codec)

    def open(self) -> io.BufferedReader:
        """Open the content."""
        return io.BufferedReader(self.open_native())

    def head(self) -> bytes:
        """Return the first bytes of the content."""
        with self.open() as file:
            return file.read(_HEAD_BYTES)


def _arrow_codec(magic: bytes) -> str | None:
    """Return PyArrow's codec for a file that begins with these bytes, or None if there is no such codec."""
    for prefix, codec in _ARROW_CODECS.items():
        if magic.startswith(prefix):
            return codec
    return None


def _to_buffer(file: io.BufferedIOBase | zipfile.ZipExtFile) -> pa.Buffer:
    # In memory: a temporary file would leave a copy of the data on another disk.
    sink = pa.BufferOutputStream()
    shutil.copyfileobj(file, sink)
    return sink.getvalue()


def _only_member(path: Path) -> pa.Buffer:
    """Return the content of the only file in a ZIP archive. Raises OperatorError."""
    with zipfile.ZipFile(path) as archive:
        files = [member for member in archive.infolist() if not member.is_dir()]
        members = [member for member in files if "__MACOSX" not in member.filename]
        if len(members) != 1:
            raise OperatorError(f"{path} is a ZIP archive of {len(members)} files; unpack it, and name the table")
        if members[0].flag_bits & _ZIP_ENCRYPTED_FLAG:
            raise OperatorError(f"{path} is an encrypted ZIP archive; unpack it")

        with archive.open(members[0]) as file:
            assert isinstance(file, zipfile.ZipExtFile)  # noqa: S101 - opened for reading
            return _to_buffer(file)
