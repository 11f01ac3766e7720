"""Loads a node's shard of an image dataset: the bundled digits, or MNIST from a directory."""

import contextlib
import hashlib
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec
import numpy as np

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName, compute_digest
from appliance.protocol.settings import IMAGE_TASK, Data
from appliance.protocol.study import Study
from appliance.system.files import remove_durably, state_errors
from appliance.system.own_files import find_own_files
from appliance.trainer.datasets.shards import Examples, Shard, partition, read_shard

_DIGITS = Path(__file__).parents[1] / "digits" / "digits.safetensors"
_MNIST_FILES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)
_PREPARE_TIMEOUT_S = 300.0
"""Reading MNIST takes about three seconds, and can take much longer on a network file system."""
_MAX_HASHED_BYTES = 64 * 2**20


def load(data: Data, cache: Path) -> Shard:
    """Return this site's shard of a built-in image dataset, the digits or MNIST.

    Args:
        data: The first argument of the task's factory. Except for ``shard``, its settings must be identical at all
            sites, or the shards overlap.
        cache: The directory in which the shard is cached on first use. It is created if it is missing.

    Returns:
        The shard, whose ``training`` and ``held_out`` each have the NumPy arrays ``images`` and ``labels``.

    Raises:
        OperatorError: The settings are invalid, or the cache is unusable.
    """
    if data.source == "table":
        raise OperatorError(
            "data.source is table, but image tasks need digits or mnist", remedy="use task.name tabular"
        )
    if data.source == "images":
        raise OperatorError(
            "data.source is images, but this task needs digits or mnist", remedy=f"use task.name {IMAGE_TASK}"
        )

    if data.source == "digits":
        all_training, all_held_out = read_shard(_DIGITS)
        training, held_out = cut_shard(all_training, all_held_out, data)
        return Shard(number=data.shard, training=training, held_out=held_out)
    return _load_mnist(data, cache)


def prepare_all(sites: Iterable[tuple[Data, Path]]) -> None:
    """Cache the shards of many sites in a single pass over the dataset, for later calls of ``load``.

    Reading MNIST takes longer than training on a small shard. Raises the same errors as ``load``.
    """
    jobs = [(data, _cache_path(data, cache)) for data, cache in sites if data.source == "mnist"]
    if jobs:
        _run_prepare(jobs)


def find_data(study: Study, datasets: Mapping[DataName, Data]) -> Data:
    """Return the settings of the dataset that a study names. Raises OperatorError if this site lacks the dataset."""
    name = study.task.data
    if name not in datasets:
        known = ", ".join(sorted(datasets)) or "none"
        raise OperatorError(
            f"this site has no data called {name}, which the study {study.name} needs (known here: "
            f"{known}): configure it in node.toml, under [data.{name}]"
        )
    return datasets[name]


def describe(data: Data) -> str:
    """Identify a dataset for the log: its path, a file's size, and a small file's digest.

    A directory is not even listed, because it may hold millions of files on a network file system.
    """
    if data.path is None:
        return data.source
    if not data.path.is_file():
        return str(data.path)

    size = data.path.stat().st_size
    if size > _MAX_HASHED_BYTES:
        return f"{data.path}, {size} bytes"

    with data.path.open("rb") as file:
        file_hash = hashlib.file_digest(file, "sha256").digest()
    # A hash of the file's hash, so that it can be compared with the logs of earlier releases.
    digest = compute_digest(file_hash)
    return f"{data.path}, {size} bytes, {digest}"


def require(data: Data) -> None:
    """Raise OperatorError if the dataset's files are missing."""
    if data.source == "mnist":
        _source_fingerprint(data.path)


def cut_shard(training: Examples, held_out: Examples, data: Data) -> tuple[Examples, Examples]:
    """Return the training set and the validation set of this node's shard.

    Raises OperatorError if there are more shards than examples in either set.
    """
    for images, split_name in ((training, "training"), (held_out, "validation")):
        if data.shards > len(images):
            raise OperatorError(
                f"data.shards is {data.shards}, "
                f"but {data.source} has only {len(images)} {split_name} images to partition"
            )

    shards = partition(training.labels, data.shards, data.alpha, data.seed)
    training_indices = shards[data.shard]
    # Strided, not contiguous: MNIST's first test images are easier than its last ones.
    validation_indices = np.arange(data.shard, len(held_out), data.shards)
    return training.take(training_indices), held_out.take(validation_indices)


def _load_mnist(data: Data, cache: Path) -> Shard:
    path = _cache_path(data, cache)
    with contextlib.suppress(OSError, ValueError):  # missing or corrupt: prepare it again
        return _read_cached(path, data.shard)

    _run_prepare([(data, path)])
    for cached in find_own_files(cache, r"shard-[0-9a-f]{32}\.safetensors"):
        if cached != path:
            remove_durably(cached)
    return _read_cached(path, data.shard)


def _read_cached(path: Path, number: int) -> Shard:
    training, held_out = read_shard(path)
    return Shard(number=number, training=training, held_out=held_out)


def _cache_path(data: Data, cache: Path) -> Path:
    """Return the path of a shard's cache file, creating the cache directory if needed."""
    settings = msgspec.json.encode(data, enc_hook=str)
    key = hashlib.sha256(settings + _source_fingerprint(data.path)).hexdigest()

    with state_errors("make", cache):
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    return cache / f"shard-{key[:32]}.safetensors"


def _source_fingerprint(directory: Path | None) -> bytes:
    """Return the sizes and times of the MNIST files. They are part of the cache key.

    Raises OperatorError if the files are missing, even if the shard is cached.
    """
    if directory is None:
        raise OperatorError("data.path is missing; source mnist needs the directory that contains MNIST/raw")

    raw = directory / "MNIST" / "raw"
    entries = []
    for name in _MNIST_FILES:
        try:
            status = (raw / name).stat()
        except OSError as error:
            raise OperatorError(
                f"data.path: {raw / name} can't be read ({error.strerror}); "
                "data.path must be a directory with the four uncompressed IDX files of MNIST in MNIST/raw"
            ) from None
        entries.append(f"{name} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}")
    return "\n".join(entries).encode()


def _run_prepare(shards: Sequence[tuple[Data, Path]]) -> None:
    """Run the module ``prepare`` in a subprocess, so that the full dataset's memory is released afterwards."""
    # -P: never import from the daemon's working directory.
    command = [sys.executable, "-P", "-m", "appliance.trainer.datasets.prepare"]
    for data, path in shards:
        settings = msgspec.json.encode(data, enc_hook=str).decode()
        command += [settings, str(path)]

    try:
        child = subprocess.run(  # noqa: S603 - runs this interpreter, without a shell
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_PREPARE_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        first_data, _ = shards[0]
        raise OperatorError(
            f"data.path: preparing {first_data.path} took over {_PREPARE_TIMEOUT_S:.0f} s and was stopped",
            remedy="copy the data to a faster disk",
        ) from None

    if child.returncode:
        if lines := child.stderr.strip().splitlines():
            raise OperatorError(lines[-1])
        raise OperatorError(f"exit status {child.returncode}")
