"""Stores the model of a site that trains alone, after each round."""

from pathlib import Path

import msgspec

from appliance.protocol.study import InitialModel
from appliance.simulation.alone import LocalOnlyModel
from appliance.system.checksummed import read_or_default, write_checksummed

_MAGIC = b"p2pfl-node training alone 1\n"
_LENGTH_BYTES = 4
_header_decoder = msgspec.msgpack.Decoder(tuple[InitialModel, int])


def save_progress(path: Path, model: LocalOnlyModel) -> None:
    """Raises StateError."""
    header = msgspec.msgpack.encode((model.initial, model.rounds))  # a MessagePack field could not hold every model
    length = len(header).to_bytes(_LENGTH_BYTES, "little")
    write_checksummed(path, _MAGIC, length, header, model.content)


def load_progress(path: Path) -> LocalOnlyModel | None:
    """Return None if the file is missing or damaged. Raises StateError."""
    return read_or_default(None, path, _MAGIC, _decode)


def _decode(content: memoryview) -> LocalOnlyModel:
    header_end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    initial, rounds = _header_decoder.decode(content[_LENGTH_BYTES:header_end])
    return LocalOnlyModel(initial=initial, content=bytes(content[header_end:]), rounds=rounds)
