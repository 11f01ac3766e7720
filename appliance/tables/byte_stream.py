"""The bytes of a file, decompressed if necessary."""

import io
import lzma
import shutil
import zipfile
from pathlib import Path

import pyarrow as pa

from appliance.common.errors import OperatorError

_HEAD_BYTES = 4096
_ARROW_CODECS = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"\x04\x22\x4d\x18": "lz4"} | {
    b"BZh%d1AY&SY" % level: "bz2" for level in range(1, 10)
}


class ByteStream:
    """A file that can be read repeatedly. Its compression is recognized by its content, not by its name."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("rb") as file:
            magic = file.read(16)
        self._codec = next((codec for start, codec in _ARROW_CODECS.items() if magic.startswith(start)), None)
        self._content: pa.Buffer | None = None
        if magic.startswith(b"\xfd7zXZ\0"):
            with lzma.open(path) as packed:
                self._content = _to_buffer(packed)
        elif magic.startswith(b"PK\x03\x04"):
            self._content = _only_member(path)

    def open_native(self) -> pa.NativeFile:
        """Open the content as a stream that PyArrow's threads can read without Python."""
        return pa.input_stream(self.path if self._content is None else self._content, compression=self._codec)

    def open(self) -> io.BufferedReader:
        """Open the content."""
        return io.BufferedReader(self.open_native())

    def head(self) -> bytes:
        """Return the first bytes of the content."""
        with self.open() as file:
            return file.read(_HEAD_BYTES)


def _to_buffer(file: io.BufferedIOBase | zipfile.ZipExtFile) -> pa.Buffer:
    # In memory: a temporary file would leave a copy of the data on another disk.
    sink = pa.BufferOutputStream()
    shutil.copyfileobj(file, sink)
    return sink.getvalue()


def _only_member(path: Path) -> pa.Buffer:
    with zipfile.ZipFile(path) as archive:
        members = [each for each in archive.infolist() if not each.is_dir() and "__MACOSX" not in each.filename]
        if len(members) != 1:
            raise OperatorError(f"{path} is a ZIP archive of {len(members)} files; unpack it, and name the table")
        if members[0].flag_bits & 1:
            raise OperatorError(f"{path} is an encrypted ZIP archive; unpack it")
        with archive.open(members[0]) as file:
            assert isinstance(file, zipfile.ZipExtFile)  # noqa: S101 - opened for reading
            return _to_buffer(file)
