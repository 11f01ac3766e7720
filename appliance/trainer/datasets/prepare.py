"""Caches shards of a dataset: ``python -m appliance.trainer.datasets.prepare JSON FILE [JSON FILE ...]``.

This runs as a separate process so that the memory of the full dataset is released afterwards; the trainer reads only
its own shard. JSON is the ``data`` section of the settings. An operator error gives exit status 1 and one line on
standard error.
"""

import functools
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.system.files import write_atomically
from appliance.trainer.datasets.builtin import cut_shard
from appliance.trainer.datasets.shards import Examples, encode_shard


def main() -> int:
    """Prepare the shards given on the command line, and return the exit status."""
    try:
        prepare(
            [
                (msgspec.json.decode(settings, type=Data, dec_hook=lambda kind, value: kind(value)), Path(target))
                for settings, target in zip(sys.argv[1::2], sys.argv[2::2], strict=True)
            ]
        )
    except OperatorError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


def prepare(shards: Sequence[tuple[Data, Path]]) -> None:
    """Atomically write each shard to its path. Raises OperatorError."""
    read = functools.cache(_read_mnist)
    for data, target in shards:
        training, held_out = (read(data.path, train=train) for train in (True, False))
        write_atomically(target, encode_shard(*cut_shard(training, held_out, data)))


def _read_mnist(path: Path | None, *, train: bool) -> Examples:
    prefix = (path or Path()) / "MNIST/raw" / ("train" if train else "t10k")
    try:
        return Examples(_read_idx(f"{prefix}-images-idx3-ubyte", 3), _read_idx(f"{prefix}-labels-idx1-ubyte", 1))
    except (OSError, ValueError) as error:
        raise OperatorError(f"data.path: can't read MNIST from {path}: {error}") from None


def _read_idx(file: str, dimensions: int) -> NDArray[np.uint8]:
    """Read an IDX file of bytes: a magic number, each dimension's size in 32 bits, and the values."""
    content = Path(file).read_bytes()
    if content[:4] != bytes([0, 0, 8, dimensions]):
        raise ValueError(f"{file} is not an IDX file of bytes in {dimensions} dimensions")
    sizes = np.frombuffer(content, ">u4", dimensions, offset=4)
    return np.frombuffer(content, np.uint8, offset=4 + 4 * dimensions).reshape(tuple(sizes))


if __name__ == "__main__":
    sys.exit(main())
