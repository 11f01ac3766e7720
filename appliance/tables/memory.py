"""Returns the memory of a table's text to the operating system."""

import contextlib
import ctypes

import pyarrow as pa


def release_unused_memory() -> None:
    """PyArrow and NumPy have different allocators, so neither reuses what the other has freed."""
    pa.default_memory_pool().release_unused()
    with contextlib.suppress(AttributeError):  # only glibc has this function
        ctypes.CDLL(None).malloc_trim(0)
