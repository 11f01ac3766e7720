"""Real images, and a backbone that needs no download."""

import functools

import numpy as np
import safetensors.torch
from PIL import Image
from sklearn.datasets import load_digits

from appliance.task_types.image_options import ImageOptions
from appliance.tensors.seeding import seeded
from appliance.trainer.images.network import build_network
from tests.unit.trainer.images.samples import save

SMALL_ARCHITECTURE = "shufflenet_v2_x0_5"
_digits = functools.cache(load_digits)


def write_digits(root, indices_by_class):
    """Write some of each digit's 174 or more images."""
    for name, indices in indices_by_class.items():
        images = _digits().images[_digits().target == int(name)]
        for index in indices:
            save(root / name / f"{name}_{index}.png", Image.fromarray((images[index] * 15).astype(np.uint8)))
    return root


def write_weights(path, architecture=SMALL_ARCHITECTURE):
    """Write random weights, whose features suffice to tell digits apart."""
    with seeded(1):
        network = build_network(ImageOptions(("a", "b"), architecture), None)
    safetensors.torch.save_file(network.state_dict(), path)
    return path
