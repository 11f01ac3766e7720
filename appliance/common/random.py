"""An injectable source of randomness."""

from typing import Protocol


class RandomBytes(Protocol):
    """A cryptographically secure source of random bytes; ``secrets.token_bytes`` in production."""

    def __call__(self, count: int, /) -> bytes:
        """Return ``count`` random bytes."""
