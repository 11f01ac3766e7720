"""Validated primitive types: names, terms, round numbers, digests and monotonic time."""

import hashlib
from typing import Annotated, NewType

from msgspec import Meta

NodeName = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9.-]{0,62}$")]
"""A node's name: the DNS name in its certificate."""

StudyName = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,62}$")]
DataName = StudyName
"""The name by which a study refers to a dataset. Each site maps it to its own data."""

MAX_TERM = 2**62 - 1
Term = Annotated[int, Meta(ge=0, le=MAX_TERM)]
Round = Annotated[int, Meta(ge=0, lt=2**62)]
Version = Annotated[int, Meta(ge=0, lt=2**62)]

Digest = Annotated[str, Meta(pattern=r"^sha256:[0-9a-f]{64}$")]
"""SHA-256 of a model's safetensors bytes, as ``sha256:<64 hex digits>``."""

Identifier = Annotated[bytes, Meta(min_length=16, max_length=32)]
"""A random or hashed identifier: a key's id (32 bytes, SHA-256 of its encoding) or an update's id (16 random bytes)."""

RequestId = Annotated[bytes, Meta(min_length=16, max_length=16)]
"""The random id of an operator's request. Retries reuse it, so that the request is executed only once."""

Monotonic = NewType("Monotonic", float)
"""Seconds on the monotonic clock of one process; never comparable to wall time."""

SHORT_DIGEST_DIGITS = 40
"""160 bits. An author can find two studies with the same n-bit prefix in about 2 ** (n / 2) attempts."""


def compute_digest(content: bytes | bytearray | memoryview) -> Digest:
    """Return the SHA-256 digest of a serialized model."""
    return "sha256:" + hashlib.sha256(content).hexdigest()


def short_digest(digest: Digest) -> str:
    """Return the prefix of a digest that is displayed."""
    return digest.removeprefix("sha256:")[:SHORT_DIGEST_DIGITS]


def start_id(study: Digest, started_at: float) -> str:
    """Return the ID of one start of a study file."""
    return f"{study.removeprefix('sha256:')}-{started_at:.6f}"
