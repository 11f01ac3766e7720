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

_IDX_UNSIGNED_BYTE = 8
"""The type code in an IDX file's magic number."""


def main() -> int:
    """Prepare the shards given on the command line, and return the exit status."""
    try:
        prepare(_parse_arguments(sys.argv[1:]))
    except OperatorError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


def _parse_arguments(arguments: Sequence[str]) -> list[tuple[Data, Path]]:
    """Return each shard's settings and target file, from arguments that alternate between JSON and FILE."""
    shards = []
    for settings, target in zip(arguments[::2], arguments[1::2], strict=True):
        data = msgspec.json.decode(settings, type=Data, dec_hook=lambda kind, value: kind(value))
        shards.append((data, Path(target)))
    return shards


def prepare(shards: Sequence[tuple[Data, Path]]) -> None:
    """Atomically write each shard to its path. Raises OperatorError."""
    read = functools.cache(_read_mnist)
    for data, target in shards:
        all_training = read(data.path, train=True)
        all_held_out = read(data.path, train=False)
        training, held_out = cut_shard(all_training, all_held_out, data)
        write_atomically(target, encode_shard(training, held_out))


def _read_mnist(path: Path | None, *, train: bool) -> Examples:
    directory = path or Path()
    split = "train" if train else "t10k"
    prefix = directory / "MNIST/raw" / split

    try:
        images = _read_idx(f"{prefix}-images-idx3-ubyte", dimensions=3)
        labels = _read_idx(f"{prefix}-labels-idx1-ubyte", dimensions=1)
        return Examples(images=images, labels=labels)
    except (OSError, ValueError) as error:
        raise OperatorError(f"data.path: can't read MNIST from {path}: {error}") from None


def _read_idx(file: str, dimensions: int) -> NDArray[np.uint8]:
    """Read an IDX file of bytes: a magic number, each dimension's size in 32 bits, and the values."""
    content = Path(file).read_bytes()
    magic = bytes([0, 0, _IDX_UNSIGNED_BYTE, dimensions])
    if not content.startswith(magic):
        raise ValueError(f"{file} is not an IDX file of bytes in {dimensions} dimensions")

    sizes = np.frombuffer(content, ">u4", count=dimensions, offset=len(magic))
    values = np.frombuffer(content, np.uint8, offset=len(magic) + sizes.nbytes)
    return values.reshape(tuple(sizes))


if __name__ == "__main__":
    sys.exit(main())
