"""An injectable source of randomness."""

from collections.abc import Callable

RandomBytes = Callable[[int], bytes]
"""Returns the given number of bytes from a cryptographically secure source; ``secrets.token_bytes`` in production."""
