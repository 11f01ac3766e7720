"""A NumPy site that trains nothing. The arguments are ``MEGABYTES [--one-layer]``; $P2PFL_SITE is the node's socket.

With ``--one-layer``, the site holds one small layer and submits it under many names, so that it needs little memory.
"""

import math
import sys

import numpy as np

from appliance.common.errors import OperatorError
from bench.peers.foreign.synthetic_model import SAMPLES, add_noise, initial_weights
from p2pfl_node import Site, Work

LAYER_MB = 10


def submit_one_layer(work: Work, megabytes: float) -> None:
    """Submit a model whose layers are all one new random array. It is one object, so the layers are not tied."""
    layers = math.ceil(megabytes / LAYER_MB)
    size = round(megabytes * 1e6 / 4 / layers)
    layer = np.random.default_rng().standard_normal(size, dtype=np.float32) * np.float32(0.02)
    work.submit({f"w{index}": layer for index in range(layers)}, samples=SAMPLES)


def submit(work: Work, megabytes: float, has_one_layer: bool) -> None:
    """Submit the result of one work order."""
    if has_one_layer and work.kind in ("first", "train"):
        submit_one_layer(work, megabytes)
    elif work.kind == "first":
        work.submit({f"w{index}": layer for index, layer in enumerate(initial_weights(megabytes))})
    elif work.kind == "train":
        weights = work.weights
        weights = dict(zip(weights, add_noise(weights.values()), strict=True))
        work.submit(weights, samples=SAMPLES)
    else:
        work.submit({}, samples=SAMPLES)


def main() -> None:
    """Serve the node until this process is killed."""
    with Site() as site:
        for work in site.work():
            try:
                submit(work, float(sys.argv[1]), "--one-layer" in sys.argv)
            except OperatorError as error:
                if work.kind == "first":
                    raise  # the node rejects this model, so no round can follow
                print(error, file=sys.stderr)  # for example, the round has closed without this site


if __name__ == "__main__":
    main()
