"""Generates the embedded digits dataset: ``python -m bench.make_digits``. Needs scikit-learn, which ships the UCI data.

The 8x8 images with values from 0 to 16 are upscaled to 28x28 bytes by bicubic interpolation. A stratified sample of 360
of the 1,797 images is held out; both splits are in a fixed random order. The output is deterministic, and a test checks
its digest.
"""

from pathlib import Path

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch.nn.functional import interpolate

from appliance.trainer.datasets.shards import Examples, encode_shard

TARGET = Path(__file__).parent.parent / "appliance" / "trainer" / "digits" / "digits.safetensors"
VALIDATION_SAMPLES = 360
SEED = 20260101


def main() -> None:
    """Write the dataset to ``TARGET``."""
    source = load_digits()
    blocks = torch.from_numpy(source.images).float().unsqueeze(1)
    pixels = interpolate(blocks, size=(28, 28), mode="bicubic", align_corners=False).squeeze(1)
    images = (pixels * (255 / 16)).round().clamp(0, 255).to(torch.uint8).numpy()
    digits = Examples(images, source.target.astype(np.uint8))
    rng = np.random.default_rng(SEED)
    held_out = stratified_sample(digits.labels, VALIDATION_SAMPLES, rng)
    training = rng.permutation(np.setdiff1d(np.arange(len(digits)), held_out))
    TARGET.write_bytes(encode_shard(digits.take(training), digits.take(held_out)))


def stratified_sample(labels: np.ndarray, count: int, rng: np.random.Generator) -> np.ndarray:
    """Return ``count`` indices in random order, preserving the proportion of each label."""
    shuffled = rng.permutation(labels.size)
    by_label = shuffled[np.argsort(labels[shuffled], kind="stable")]
    positions = np.linspace(0, labels.size, count, endpoint=False).astype(np.int64)
    return rng.permutation(by_label[positions])


if __name__ == "__main__":
    main()
