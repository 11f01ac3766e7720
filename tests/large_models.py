"""Sparse models of more than 4 GiB, and a bound on the memory that handles them."""

import contextlib
import json
import shutil
import tracemalloc

import safetensors

LARGE_BYTES = 2**32 + 2**20
_ELEMENTS = LARGE_BYTES // 4
_ONE = {"F32": b"\0\0\x80\x3f", "BF16": b"\x80\x3f"}


def write_sparse_model(path, dtype="F32", elements=_ELEMENTS):
    """Write a model whose one tensor ``w`` is zero, except for a last 1. As float32, it has ``LARGE_BYTES``."""
    size = elements * len(_ONE[dtype])
    header = json.dumps({"w": {"dtype": dtype, "shape": [elements], "data_offsets": [0, size]}}).encode()
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.seek(size - len(_ONE[dtype]), 1)
        file.write(_ONE[dtype])


def has_large_tensor(path, elements=_ELEMENTS):
    """Return whether a file has the tensor of ``write_sparse_model`` in float32."""
    with safetensors.safe_open(path, "numpy") as file:
        tensor = file.get_slice("w")
        is_complete = (tensor.get_dtype(), tensor.get_shape()) == ("F32", [elements])
    with path.open("rb") as file:
        file.seek(-8, 2)
        return is_complete and file.read() == bytes(4) + _ONE["F32"]


@contextlib.contextmanager
def little_memory(directory):
    """Assert that the block never holds 32 MiB. Then delete ``directory``, which pytest would keep."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
        assert peak < 32 * 2**20
    finally:
        tracemalloc.stop()
        shutil.rmtree(directory)
