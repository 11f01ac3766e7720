"""The messages between a command and the process that runs its job: MessagePack, each after its length.

A MessagePack field holds less than 4 GiB, and encoding copies it. A large ``bytes`` value of a struct or a dict, such
as a model, is therefore detached: the message has a placeholder, and the value follows, also after its length.
"""

import functools
import io
import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Self

import msgspec
from msgspec import Struct

from appliance.common.errors import ErrorFields, MissingPackageError, OperatorError, PinnedFilesError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.zero_copy import read_chunks

GREETING = b"\0p2pfl-node job\n"
"""Precedes the worker's messages, because a site's interpreter may print something when it starts."""
CHUNK_BYTES = 2**20
MAX_MESSAGE_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
"""The limit for a message with its detached values, which is the machine's memory."""
_PLACEHOLDER = b"\0p2pfl-node detached value\n"
_LENGTH = struct.Struct(">Q")
_ERROR_TYPES = {error_type.kind: error_type for error_type in (MissingPackageError, PinnedFilesError)}


class Request(Struct, frozen=True):
    """The command's first message, which the job follows.

    Attributes:
        version: the command's release.
        module, name: the module and the name of the job's class.
        directory: the job's working directory; None keeps the worker's directory.
        needs_sandbox: as in ``Connection``.
    """

    version: str
    module: str
    name: str
    directory: Path | None
    needs_sandbox: bool = False


class Progress(Struct, frozen=True, tag="progress"):
    text: str
    done: float
    total: float | None


class Question(Struct, frozen=True, tag="question"):
    text: str
    answers: list[str]
    default: str | None


class OutputChunk(Struct, frozen=True, tag="output"):
    content: bytes


class Failed(Struct, frozen=True, tag="failed"):
    """A job's error. Its class is kept only if commands have a remedy for it."""

    fields: ErrorFields
    os_errno: int | None = None

    @classmethod
    def of(cls, error: OperatorError) -> Self:
        cause = escape_unprintable(error.cause)
        remedy = escape_unprintable(error.remedy)
        command = tuple(word.encode(errors="replace").decode() for word in error.command)  # MessagePack needs UTF-8
        fields = ErrorFields(cause=cause, kind=error.kind, remedy=remedy, command=command)
        return cls(fields=fields, os_errno=error.os_errno)

    def to_error(self) -> OperatorError:
        error_type = _ERROR_TYPES.get(self.fields.kind, OperatorError)
        error = error_type.from_fields(self.fields)
        error.os_errno = self.os_errno
        return error


class Finished(Struct, frozen=True, tag="finished"):
    """Precedes the job's result."""


WorkerMessage = Progress | Question | OutputChunk | Failed | Finished


def send(stream: IO[bytes], message: object) -> None:
    detached: list[bytes] = []
    message = _replace_bytes(message, functools.partial(_detach, detached))
    encoded = msgspec.msgpack.encode(message, enc_hook=_encode_other)

    for content in (encoded, *detached):
        stream.write(_LENGTH.pack(len(content)))
        for chunk in read_chunks(memoryview(content)):
            stream.write(chunk)
    stream.flush()


def receive(stream: IO[bytes], expected: Any) -> Any:
    """Return the next message. Raises EOFError, or ValueError unless it has the expected type."""
    reader = _MessageReader(stream)
    try:
        message = msgspec.msgpack.decode(reader.read_part(), type=expected, dec_hook=_decode_path)
        return _replace_bytes(message, reader.attach)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None


class _MessageReader:
    """Reads one message, and then its detached values."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._size = 0

    def read_part(self) -> bytes:
        header = _read_exactly(self._stream, _LENGTH.size)
        (length,) = _LENGTH.unpack(header)
        self._size += length
        if self._size > MAX_MESSAGE_BYTES:
            raise ValueError("the message exceeds this machine's memory")
        return _read_exactly(self._stream, length)

    def attach(self, value: bytes) -> bytes:
        return self.read_part() if value == _PLACEHOLDER else value


def _detach(detached: list[bytes], value: bytes) -> bytes:
    if len(value) <= CHUNK_BYTES and value != _PLACEHOLDER:
        return value
    detached.append(value)
    return _PLACEHOLDER


def _replace_bytes(value: Any, replace: Callable[[bytes], bytes]) -> Any:
    """Apply ``replace`` to the bytes in nested structs and dicts, in their order. Copy only what changes."""
    if isinstance(value, bytes):
        return replace(value)
    if not isinstance(value, Struct | dict):
        return value

    items = value if isinstance(value, dict) else msgspec.structs.asdict(value)
    changes = {}
    for key, item in items.items():
        replaced = _replace_bytes(item, replace)
        if replaced is not item:
            changes[key] = replaced

    if not changes:
        return value
    if isinstance(value, dict):
        return value | changes
    return msgspec.structs.replace(value, **changes)


def _read_exactly(stream: IO[bytes], length: int) -> bytes:
    content = io.BytesIO()  # ``getvalue`` does not copy
    while remaining := length - content.tell():
        chunk = stream.read(min(CHUNK_BYTES, remaining))
        if not chunk:
            raise EOFError
        content.write(chunk)
    return content.getvalue()


def _encode_other(value: Any) -> object:
    if isinstance(value, Path):
        return os.fsencode(value)
    if isinstance(value, str):  # a subclass
        return str(value)
    return value.item()  # a NumPy scalar


def _decode_path(_: type, value: bytes) -> Path:
    return Path(os.fsdecode(value))
