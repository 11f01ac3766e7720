"""The disk space that a study needs, and the display of sizes and rates."""

DEFAULT_MESSAGE_BYTES = 64 * 2**20
"""The size limit for a message, unless the operator sets one or a study's model needs more."""
RESERVED_BYTES = 8 * 2**20
"""Free space that no model may use, so that the consensus log can still be written."""
MODELS_PER_ROUND = 4
"""The most model-sized files of a round: the update, the masked sum, the next model, and a large message."""
MAX_MODEL_GROWTH = 3
"""A global model can be this many times as large as the initial one, with both moments of a server optimizer."""


def format_size(size: float) -> str:
    """Return a number of bytes in decimal units, such as "9.6 MB" or "750 MB"."""
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size >= 0.9995 * scale:  # the next smaller unit would round to 1000
            decimals = 1 if size < 9.95 * scale else 0  # from 9.95 on, one decimal would round to 10.0
            value = size / scale
            return f"{value:.{decimals}f} {unit}"
    return f"{size:.0f} B"


def format_rate(bytes_per_s: float) -> str:
    """Return a rate in the unit in which links are sold, such as "47 Mbit/s"."""
    bits_per_s = 8 * bytes_per_s
    return format_size(bits_per_s).removesuffix("B") + "bit/s"
