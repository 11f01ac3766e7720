"""An injectable source of randomness."""

from collections.abc import Callable

RandomBytes = Callable[[int], bytes]
"""Returns that many bytes from a cryptographically secure source; ``secrets.token_bytes`` in production."""
