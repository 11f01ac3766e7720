"""A NumPy site that trains nothing. The argument is the model's size in MB, and $P2PFL_SITE is the node's socket."""

import sys

from appliance.common.errors import OperatorError
from bench.peers.foreign.synthetic_model import SAMPLES, add_noise, initial_weights
from p2pfl_node import Site, Work


def submit(work: Work, megabytes: float) -> None:
    """Submit the result of one work order."""
    if work.kind == "first":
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
                submit(work, float(sys.argv[1]))
            except OperatorError as error:
                if work.kind == "first":
                    raise  # the node rejects this model, so no round can follow
                print(error, file=sys.stderr)  # for example, the round has closed without this site


if __name__ == "__main__":
    main()
