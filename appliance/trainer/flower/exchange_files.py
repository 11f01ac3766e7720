"""The files through which the processes of one Flower app exchange arrays and results."""

import json
import os
from collections.abc import Mapping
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


def write_arrays(path: Path, arrays: Mapping[str, Any]) -> None:
    with path.open("wb") as file:
        np.savez(file, np.array([*arrays], dtype=str), *arrays.values())


def read_arrays(path: Path) -> Arrays:
    with np.load(path, allow_pickle=False) as file:
        return {str(name): file[f"arr_{number}"] for number, name in enumerate(file["arr_0"], 1)}


def parse_model(content: bytes) -> Arrays:
    """Return the tensors of a committed model, which are float32. The app's interpreter may lack safetensors."""
    start = 8 + int.from_bytes(content[:8], "little")
    header = {name: each for name, each in json.loads(content[8:start]).items() if name != "__metadata__"}
    data = memoryview(content)[start:]
    return {
        name: np.frombuffer(data[slice(*each["data_offsets"])], "<f4").reshape(each["shape"])
        for name, each in header.items()
    }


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
