"""The messages between a command and the process that runs its job: MessagePack, each after its length."""

import os
import struct
from pathlib import Path
from typing import IO, Any

import msgspec
from msgspec import Struct

GREETING = b"\0p2pfl-node job\n"
"""Precedes the worker's messages, because a site's interpreter may print something when it starts."""
CHUNK_BYTES = 2**20
MAX_MESSAGE_BYTES = 8 * 2**30
_LENGTH = struct.Struct(">Q")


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
    reason: str


class Finished(Struct, frozen=True, tag="finished"):
    """Precedes the job's result."""


WorkerMessage = Progress | Question | OutputChunk | Failed | Finished


def send(stream: IO[bytes], message: object) -> None:
    content = msgspec.msgpack.encode(message, enc_hook=_encode_other)
    stream.write(_LENGTH.pack(len(content)))
    stream.write(content)
    stream.flush()


def receive(stream: IO[bytes], expected: Any) -> Any:
    """Return the next message. Raises EOFError, or ValueError unless it has the expected type."""
    header = _read_exactly(stream, _LENGTH.size)
    (length,) = _LENGTH.unpack(header)
    if length > MAX_MESSAGE_BYTES:
        raise ValueError("the message exceeds 8 GiB")

    content = _read_exactly(stream, length)
    try:
        return msgspec.msgpack.decode(content, type=expected, dec_hook=_decode_path)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None


def _read_exactly(stream: IO[bytes], length: int) -> bytearray:
    content = bytearray()
    while len(content) < length:
        remaining = length - len(content)
        chunk = stream.read(min(CHUNK_BYTES, remaining))
        if not chunk:
            raise EOFError
        content += chunk
    return content


def _encode_other(value: Any) -> object:
    if isinstance(value, Path):
        return os.fsencode(value)
    if isinstance(value, str):  # a subclass
        return str(value)
    return value.item()  # a NumPy scalar


def _decode_path(_: type, value: bytes) -> Path:
    return Path(os.fsdecode(value))
