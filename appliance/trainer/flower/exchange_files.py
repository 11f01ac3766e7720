"""The files through which the processes of one Flower app exchange arrays and results."""

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

STUDY_ENDED_STATUS = 3
"""The follower's exit status if the study has fewer rounds than the ServerApp."""
PROGRESS_FILE = ".rounds"
"""The number of the study's models that the follower had seen when it last had to wait."""

Arrays = dict[str, NDArray[Any]]


def start_folder(workspace: Path, start_id: str) -> Path:
    """Return the directory with the ClientApp's state and replies in one start of a study."""
    return workspace / f"client-{start_id.partition('-')[2]}"


def server_folder(workspace: Path, start_id: str) -> Path:
    """Return the ServerApp's working directory."""
    return workspace / f"server-{start_id.partition('-')[2]}"


def write_arrays(path: Path, arrays: Arrays) -> None:
    """Write arrays in their order, like safetensors but with NumPy's dtypes. The app's interpreter may lack that."""
    header, end = {}, 0
    for name, each in arrays.items():
        header[name] = {"dtype": each.dtype.str, "shape": each.shape, "data_offsets": [end, end := end + each.nbytes]}
    encoded = json.dumps(header).encode()
    with path.open("wb") as file:
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        file.writelines(each.tobytes() for each in arrays.values())


def parse_arrays(content: bytes) -> Arrays:
    """Return the arrays of ``write_arrays``, or of a committed model."""
    start = 8 + int.from_bytes(content[:8], "little")
    header = {name: each for name, each in json.loads(content[8:start]).items() if name != "__metadata__"}
    data = memoryview(content)[start:]
    return {
        name: np.frombuffer(data[slice(*each["data_offsets"])], each["dtype"].replace("F32", "<f4")).reshape(
            each["shape"]
        )
        for name, each in header.items()
    }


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
