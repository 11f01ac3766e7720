"""Opens a CSV file as text."""

import codecs
import io
from pathlib import Path
from typing import NamedTuple

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.common.text_decoding import detect_encoding, is_unicode
from appliance.common.toml_text import format_setting
from appliance.tables.byte_stream import ByteStream
from appliance.tables.report_lines import GuessWarning

_BLOCK_BYTES = 2**20
ENCODING_REMEDY = "save the file as CSV UTF-8, or set its encoding in node.toml, under this data"


class TextEncoding(NamedTuple):
    """The encoding of a CSV file.

    Attributes:
        name: Python's name of the codec.
        is_guessed: whether the file is not Unicode, and its dataset declares no encoding.
    """

    name: str
    is_guessed: bool = False

    @classmethod
    def of_sample(cls, sample: bytes, declared: str, path: Path) -> "TextEncoding":
        """Return the encoding of a file that contains ``sample``. Raises OperatorError.

        ``declared`` is the dataset's key ``encoding``, or empty. It does not apply to a file that is visibly Unicode,
        because a dataset's files may differ, and the next export may be UTF-8.
        """
        detected = detect_encoding(sample)
        if detected is not None and detected != "ascii" and is_unicode(detected):
            return cls(detected)
        if declared:
            return cls(codecs.lookup(declared).name)
        if detected is None:
            raise DataError(f"{path} is binary, or text in an unknown encoding", remedy=ENCODING_REMEDY)
        if detected == "ascii":
            return cls("utf-8")
        return cls(detected, is_guessed=True)

    @property
    def is_utf8(self) -> bool:
        return self.name in ("utf-8", "utf-8-sig")

    @property
    def origin(self) -> str:
        """A sentence for errors that names a guessed encoding; empty for any other."""
        return f"The file's encoding is guessed to be {self.name}" if self.is_guessed else ""

    @property
    def warnings(self) -> list[str]:
        """A warning that names a guessed encoding; empty for any other."""
        if not self.is_guessed:
            return []
        setting = format_setting("encoding", self.name)
        text = (
            f"the file is not Unicode, and is read as {self.name}, which is a guess. Check its letters, and in "
            f"node.toml, under this data, set {setting} or the right encoding"
        )
        return [GuessWarning(text)]


def read_sample(stream: ByteStream) -> bytes:
    """Return the part of a file that shows its encoding: from the first block that is not ASCII, or else the start."""
    with stream.open() as file:
        first_block = file.read(_BLOCK_BYTES)
        block = first_block
        while block and block.isascii():
            block = file.read(_BLOCK_BYTES)

        if not block:
            return first_block
        return block + file.read(_BLOCK_BYTES)  # the block may end within its first such character


def open_text(stream: ByteStream, encoding: TextEncoding, errors: str = "strict") -> io.TextIOWrapper:
    """Open a file as text, with its line ends unchanged."""
    return io.TextIOWrapper(stream.open(), encoding.name, errors, newline="")


def scan_text(stream: ByteStream, encoding: TextEncoding) -> bool:
    """Return whether a file has a double quote. Raises OperatorError if it is not valid text."""
    has_quotes = False
    line = 1
    decoder = codecs.getincrementaldecoder(encoding.name)()
    with stream.open() as file:
        try:
            while block := file.read(_BLOCK_BYTES):
                text = decoder.decode(block)
                has_quotes = has_quotes or '"' in text
                if "\0" in text:
                    line += text.count("\n", 0, text.index("\0"))
                    raise OperatorError(
                        f"{stream.path}: line {line} has NUL bytes, so the file is not text",
                        remedy="save the file as CSV UTF-8",
                    )
                line += text.count("\n")
            decoder.decode(b"", final=True)
        except UnicodeDecodeError as error:
            line += error.object.count(b"\n", 0, error.start)
            raise DataError(f"{stream.path}: line {line} is not {encoding.name}", remedy=ENCODING_REMEDY) from None
    return has_quotes
