"""The datasets that tasks read in batches, and the built-in digits and MNIST with their shards."""

from appliance.trainer.datasets.builtin import load

# Users' tasks import ``load`` from this path.
__all__ = ["load"]
