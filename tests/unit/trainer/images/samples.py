"""Directories of images for tests."""

import numpy as np
from PIL import Image


def save(path, image=None, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    (image or Image.new("RGB", (20, 24), "red")).save(path, **options)
    return path


def write_classes(root, classes, count=10, seed=0):
    """Write noise whose brightness depends on the class's name."""
    for name in classes:
        for index in range(count):
            pixels = (
                np.random.default_rng(seed + index).integers(0, 50, (20 + index, 24, 3), np.uint8)
                + ord(name[0].lower()) % 5 * 50
            )
            save(root / name / f"{name}{index}.png", Image.fromarray(pixels))
    return root
