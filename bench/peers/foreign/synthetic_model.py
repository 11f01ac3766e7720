"""A model of a given size and an update that needs no training, for all frameworks. It imports only NumPy."""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

LAYERS = 25
SAMPLES = 1000


def initial_weights(megabytes: float) -> list[NDArray[np.float32]]:
    """Return equal layers of random float32 weights."""
    size, generator = round(megabytes * 1e6 / 4 / LAYERS), np.random.default_rng(0)
    return [generator.standard_normal(size, dtype=np.float32) * np.float32(0.02) for _ in range(LAYERS)]


def add_noise(weights: Iterable[NDArray[np.float32]]) -> list[NDArray[np.float32]]:
    """Return the weights after a small random step. Writable layers are changed in place.

    That, and the same step for all layers, keeps the sites from competing with the nodes for memory and CPU time.
    """
    layers = list(weights)
    step = np.random.default_rng().standard_normal(layers[0].size, dtype=np.float32) * np.float32(1e-3)
    return [np.add(layer, step, out=layer if layer.flags.writeable else None) for layer in layers]
