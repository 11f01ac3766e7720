"""Code bundles: the text files that a study carries, by relative path. Their paths and texts may be hostile."""

import hashlib
import re
import unicodedata
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest

MAX_BYTES = 2**20
MAX_FILES = 1000
MAX_PATH_BYTES = 200
MAX_ARCHIVE_BYTES = MAX_BYTES + MAX_FILES * (MAX_PATH_BYTES + 16)
LISTING_FILE = "SHA256SUMS"
"""The file with ``Bundle.listing``, in a directory with a bundle's files."""

# Git runs commands from its configuration, and Python prefers compiled files to the source that was reviewed.
_FORBIDDEN_PARTS = {"", ".", "..", ".git", "__pycache__"}
_FORBIDDEN_SUFFIXES = (".pyc", ".so")
_ENCODING_DECLARATION = re.compile(r"[ \t\f]*#.*?coding[:=][ \t]*([-\w.]+)", re.ASCII)
_BACKSLASH_OR_STRAY_SPACE = re.compile(r"\\|  |^ | $")
_LINE_ENDING = re.compile(r"\r\n?|\n")
_UTF8_NAMES = {"utf-8", "utf8"}
_ASCII_COMPATIBLE_ENCODINGS = _UTF8_NAMES | {"ascii", "latin-1", "iso-8859-1", "cp1252"}
_decoder = msgspec.msgpack.Decoder(dict[str, str])


@dataclass(frozen=True)
class Bundle:
    """A bundle's texts by path. The constructor raises OperatorError unless they form a valid bundle."""

    files: Mapping[str, str]

    def __post_init__(self) -> None:
        if len(self.files) > MAX_FILES or self.size > MAX_BYTES:
            size_mib = self.size / 2**20
            raise OperatorError(
                f"a bundle has at most {MAX_FILES} files and 1 MiB, and this one has {len(self.files)} and "
                f"{size_mib:.2f} MiB",
                remedy="pin large files in task.files",
            )

        validate_paths(self.files)
        for path, text in self.files.items():
            is_binary = "\0" in text
            has_other_encoding = path.endswith(".py") and not is_read_as_utf8(text)
            if is_binary or has_other_encoding:
                raise OperatorError(f"{path} is binary, or declares another encoding than UTF-8")

    @classmethod
    def decode(cls, archive: bytes, digest: Digest) -> "Bundle":
        """Decode an archive that ``encode`` produced. Raises OperatorError unless the bundle has this digest."""
        try:
            files = _decoder.decode(archive[:MAX_ARCHIVE_BYTES])
            bundle = cls(files=files)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise OperatorError("task.bundle: the study's code is not a bundle") from None

        if bundle.digest != digest:
            raise OperatorError("task.bundle: the study's code has another digest")
        return bundle

    def encode(self) -> bytes:
        """Return the archive that nodes store and send."""
        sorted_files = dict(sorted(self.files.items()))
        return msgspec.msgpack.encode(sorted_files)

    @property
    def size(self) -> int:
        """The total size of the files, in bytes."""
        return sum(len(text.encode()) for text in self.files.values())

    @cached_property
    def paths(self) -> list[str]:
        return sorted(self.files)

    @cached_property
    def listing(self) -> str:
        """The output of ``sha256sum`` for the files."""
        lines = []
        for path in self.paths:
            content = self.files[path].encode()
            checksum = hashlib.sha256(content).hexdigest()
            lines.append(f"{checksum}  {path}\n")
        return "".join(lines)

    @property
    def digest(self) -> Digest:
        """The value of ``task.bundle``."""
        return compute_digest(self.listing.encode())

    def location(self, file: int, line: int) -> str:
        """Return a text such as "app/task.py, line 7" for a file's index; empty if there is no such line."""
        if not 0 <= file < len(self.paths):
            return ""

        path = self.paths[file]
        lines = self.files[path].encode().splitlines()
        if not 1 <= line <= len(lines):
            return ""
        return f"{path}, line {line}"


def validate_paths(paths: Collection[str]) -> None:
    """Raise OperatorError unless the paths stay in their directory, and are distinct on every file system."""
    normalized_paths = {LISTING_FILE.casefold()}
    for path in paths:
        if not _is_allowed_path(path):
            raise OperatorError(f"a bundle can't have the path {path[:MAX_PATH_BYTES]!r}")
        normalized = unicodedata.normalize("NFC", path).casefold()
        if normalized in normalized_paths:
            raise OperatorError(f"the path {path!r} is reserved, or occurs twice but for its case")
        normalized_paths.add(normalized)

    clashes = set()
    for path in normalized_paths:
        for slash in re.finditer("/", path):
            directory = path[: slash.start()]
            if directory in normalized_paths:
                clashes.add(directory)
    if clashes:
        raise OperatorError(f"{min(clashes)!r} is both a file and a directory of the bundle")


def _is_allowed_path(path: str) -> bool:
    if not path.isprintable() or _BACKSLASH_OR_STRAY_SPACE.search(path):
        return False
    if len(path.encode()) > MAX_PATH_BYTES:
        return False

    parts = path.lower().split("/")
    if _FORBIDDEN_PARTS.intersection(parts):
        return False
    return not parts[-1].endswith(_FORBIDDEN_SUFFIXES)


def is_read_as_utf8(source: str) -> bool:
    """Return whether every encoding that a Python file declares gives the same text as UTF-8.

    A declaration such as UTF-7 (PEP 263) could make code of what a reviewer reads as a comment.
    """
    source = source.removeprefix("\ufeff")  # the byte order mark
    allowed = _ASCII_COMPATIBLE_ENCODINGS if source.isascii() else _UTF8_NAMES

    # A declaration is in the first two lines, whether or not a carriage return counts as the end of a line.
    lines_by_newline = source.split("\n", maxsplit=2)[:2]
    lines_by_any_ending = _LINE_ENDING.split(source, maxsplit=2)[:2]
    for line in {*lines_by_newline, *lines_by_any_ending}:
        if declaration := _ENCODING_DECLARATION.match(line):
            encoding = declaration[1].lower().replace("_", "-")
            if encoding not in allowed:
                return False
    return True
