"""Padding of messages to the aggregator, so that all updates of a round have the same length.

0  8  length of the message, big-endian
8  n  the message
...   zeros
"""

from appliance.common.errors import RemoteError
from appliance.common.zero_copy import BytesLike

LENGTH_BYTES = 8
BLOCK_BYTES = 4096
"""Padded lengths are multiples of this. The fields of an update other than its weights (3 KiB) fit in one block."""


def padded_length(weights_bytes: int) -> int:
    """Return the padded length of an update whose weights take ``weights_bytes`` bytes."""
    weight_blocks = (weights_bytes + BLOCK_BYTES - 1) // BLOCK_BYTES  # rounded up
    return (weight_blocks + 1) * BLOCK_BYTES  # one more block for the update's other fields


def pad(length: int, *message: BytesLike) -> list[BytesLike]:
    """Pad a message, given in one or more parts, to ``length`` bytes. Return a list of parts without copying them.

    Raises:
        ValueError: the message does not fit.
    """
    size = sum(map(len, message))
    if size + LENGTH_BYTES > length:
        raise ValueError(f"a message of {size} bytes can't be padded to {length}")

    size_prefix = size.to_bytes(LENGTH_BYTES, "big")
    zeros = bytes(length - LENGTH_BYTES - size)
    return [size_prefix, *message, zeros]


def unpad(content: BytesLike) -> memoryview:
    """Return the message inside padded content, without copying it.

    Raises:
        RemoteError: the content is truncated, or the padding is not all zeros, as the canonical encoding requires.
    """
    view = memoryview(content)
    size = int.from_bytes(view[:LENGTH_BYTES], "big")
    end = LENGTH_BYTES + size
    if len(view) < LENGTH_BYTES or end > len(view):
        raise RemoteError("envelope: its content is truncated")

    padding = bytes(view[end:])
    if padding.strip(b"\0"):
        raise RemoteError("envelope: its padding is not all zeros")
    return view[LENGTH_BYTES:end]
