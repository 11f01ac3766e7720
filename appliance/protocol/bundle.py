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

MAX_BYTES, MAX_FILES, MAX_PATH_BYTES = 2**20, 1000, 200
MAX_ARCHIVE_BYTES = MAX_BYTES + MAX_FILES * (MAX_PATH_BYTES + 16)
LISTING_FILE = "SHA256SUMS"
"""The file with ``Bundle.listing``, in a directory with a bundle's files."""

# Git runs commands from its configuration, and Python prefers compiled files to the source that was reviewed.
_FORBIDDEN_PARTS = {"", ".", "..", ".git", "__pycache__"}
_FORBIDDEN_SUFFIXES = (".pyc", ".so")
_ENCODING_DECLARATION = re.compile(r"[ \t\f]*#.*?coding[:=][ \t]*([-\w.]+)", re.ASCII)
_decoder = msgspec.msgpack.Decoder(dict[str, str])


@dataclass(frozen=True)
class Bundle:
    """A valid bundle. The constructor raises OperatorError."""

    files: Mapping[str, str]

    def __post_init__(self) -> None:
        if len(self.files) > MAX_FILES or self.size > MAX_BYTES:
            raise OperatorError(
                f"a bundle has at most {MAX_FILES} files and 1 MiB, and this one has {len(self.files)} and "
                f"{self.size / 2**20:.2f} MiB; pin large files in task.files"
            )
        validate_paths(self.files)
        for path, text in self.files.items():
            if "\0" in text or (path.endswith(".py") and not is_read_as_utf8(text)):
                raise OperatorError(f"{path} is binary, or declares another encoding than UTF-8")

    @classmethod
    def decode(cls, archive: bytes, digest: Digest) -> "Bundle":
        """The inverse of ``encode``. Raises OperatorError unless the result has this digest."""
        try:
            bundle = cls(_decoder.decode(archive[:MAX_ARCHIVE_BYTES]))
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise OperatorError("task.bundle: the study's code is not a bundle") from None
        if bundle.digest != digest:
            raise OperatorError("task.bundle: the study's code has another digest")
        return bundle

    def encode(self) -> bytes:
        """Return the archive that nodes store and send."""
        return msgspec.msgpack.encode(dict(sorted(self.files.items())))

    @property
    def size(self) -> int:
        return sum(len(text.encode()) for text in self.files.values())

    @cached_property
    def paths(self) -> list[str]:
        return sorted(self.files)

    @cached_property
    def listing(self) -> str:
        """The output of ``sha256sum`` for the files."""
        return "".join(f"{hashlib.sha256(self.files[path].encode()).hexdigest()}  {path}\n" for path in self.paths)

    @property
    def digest(self) -> Digest:
        """The value of ``task.bundle``."""
        return compute_digest(self.listing.encode())

    def location(self, file: int, line: int) -> str:
        """Return a text such as "app/task.py, line 7" for a file's index; empty if there is no such line."""
        if 0 <= file < len(self.paths) and 1 <= line <= len(self.files[self.paths[file]].encode().splitlines()):
            return f"{self.paths[file]}, line {line}"
        return ""


def validate_paths(paths: Collection[str]) -> None:
    """Raise OperatorError unless the paths stay in their directory, and are distinct on every file system."""
    files = {LISTING_FILE.casefold()}
    for path in paths:
        parts = path.lower().split("/")
        is_plain = path.isprintable() and not re.search(r"\\|  |^ | $", path) and len(path.encode()) <= MAX_PATH_BYTES
        if not is_plain or _FORBIDDEN_PARTS.intersection(parts) or parts[-1].endswith(_FORBIDDEN_SUFFIXES):
            raise OperatorError(f"a bundle can't have the path {path[:MAX_PATH_BYTES]!r}")
        if (key := unicodedata.normalize("NFC", path).casefold()) in files:
            raise OperatorError(f"the path {path!r} is reserved, or occurs twice but for its case")
        files.add(key)
    if clashes := files.intersection(path[: slash.start()] for path in files for slash in re.finditer("/", path)):
        raise OperatorError(f"{min(clashes)!r} is both a file and a directory of the bundle")


def is_read_as_utf8(source: str) -> bool:
    """A declaration such as UTF-7 (PEP 263) could make code of what a reviewer reads as a comment."""
    source = source.removeprefix("\ufeff")
    lines = {*source.split("\n", 2)[:2], *re.split(r"\r\n?|\n", source, maxsplit=2)[:2]}
    declared = {found[1].lower().replace("_", "-") for found in map(_ENCODING_DECLARATION.match, lines) if found}
    return declared <= {"utf-8", "utf8", *(("ascii", "latin-1", "iso-8859-1", "cp1252") if source.isascii() else ())}
