"""The files through which the processes of one Flower app exchange arrays and results."""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypedDict

import numpy as np
from numpy.typing import NDArray

STUDY_ENDED_STATUS = 3
"""The follower's exit status if the study has fewer rounds than the ServerApp."""
PROGRESS_FILE = ".rounds"
"""The number of the study's models that the follower had seen when it last had to wait."""
REPORTS_FILE = ".reports"
"""The sites' reports that the follower has seen. A node retains only those of recent rounds."""
REMARKS_FILE = ".remarks"
_HEADER_LENGTH_BYTES = 8

Arrays = dict[str, NDArray[Any]]


class Remarks(TypedDict):
    """The content of ``REMARKS_FILE``, which the follower writes for the trainer.

    Attributes:
        notes: sentences that say what the replies have lacked.
        may_pause: false if the ServerApp has failed in a way that these gaps can explain.
    """

    notes: list[str]
    may_pause: bool


class _HeaderEntry(TypedDict):
    """Describes one array of a file. ``data_offsets`` are its start and end, in bytes after the header."""

    dtype: str
    shape: Sequence[int]
    data_offsets: list[int]


def start_folder(workspace: Path, start_id: str) -> Path:
    """Return the directory with the ClientApp's state and replies in one start of a study."""
    _, _, suffix = start_id.partition("-")
    return workspace / f"client-{suffix}"


def server_folder(workspace: Path, start_id: str) -> Path:
    """Return the ServerApp's working directory."""
    _, _, suffix = start_id.partition("-")
    return workspace / f"server-{suffix}"


def write_arrays(path: Path, arrays: Arrays) -> None:
    """Write arrays in their order, with the layout of safetensors but NumPy's names of dtypes.

    The app's interpreter may lack the safetensors package.
    """
    header = {}
    start = 0
    for name, array in arrays.items():
        end = start + array.nbytes
        header[name] = _HeaderEntry(dtype=array.dtype.str, shape=array.shape, data_offsets=[start, end])
        start = end

    encoded_header = json.dumps(header).encode()
    header_length = len(encoded_header).to_bytes(_HEADER_LENGTH_BYTES, "little")
    with path.open("wb") as file:
        file.write(header_length + encoded_header)
        file.writelines(array.tobytes() for array in arrays.values())


def parse_arrays(content: bytes) -> Arrays:
    """Return the arrays of ``write_arrays``, or of a committed model."""
    header_length = int.from_bytes(content[:_HEADER_LENGTH_BYTES], "little")
    header_end = _HEADER_LENGTH_BYTES + header_length
    header: dict[str, _HeaderEntry] = json.loads(content[_HEADER_LENGTH_BYTES:header_end])
    data = memoryview(content)[header_end:]

    arrays = {}
    for name, entry in header.items():
        if name == "__metadata__":
            continue
        start, end = entry["data_offsets"]
        dtype = entry["dtype"].replace("F32", "<f4")  # a committed model has safetensors' name for float32
        arrays[name] = np.frombuffer(data[start:end], dtype).reshape(entry["shape"])
    return arrays


def read_arrays(path: Path) -> Arrays:
    return parse_arrays(path.read_bytes())


def write_json(path: Path, content: object) -> None:
    """Replace a file atomically."""
    temporary = path.with_name(f".{path.name}.new")
    with temporary.open("w") as file:
        json.dump(content, file)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())
