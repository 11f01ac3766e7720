"""Divides public data among sites. Each site has inputs and targets, for training and for validation."""

import re
import sysconfig
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d

Pair = tuple[Tensor, Tensor]
Samples = dict[str, Pair]

SHARES = (0.4, 0.25, 0.17, 0.12, 0.06)
IMAGES = 8000
DIRICHLET_ALPHA = 0.2
WINDOWS = 6400
CONTEXT = 16


def label_skew(data: Path) -> list[Samples]:
    """Divide each digit's images among five sites, in shares from a Dirichlet distribution."""
    images, labels = _read_mnist(data)
    random = np.random.default_rng(0)
    shares = random.dirichlet([DIRICHLET_ALPHA] * len(SHARES), size=10)
    owners = torch.tensor([random.choice(len(SHARES), p=shares[label]) for label in labels.tolist()])
    return [_split(images[owners == site], labels[owners == site], 0.5) for site in range(len(SHARES))]


def feature_shift(data: Path) -> list[Samples]:
    """Give each of five sites images of all digits, as if from another scanner."""
    images, labels = _read_mnist(data)
    generator = torch.Generator().manual_seed(0)
    scanners = (
        lambda original: original,
        lambda original: 0.3 * original + 0.4,  # low contrast
        lambda original: original + 0.2 * torch.randn(original.shape, generator=generator),  # noise
        lambda original: 1.5 * avg_pool2d(original, 3, stride=1, padding=1),  # blur
        lambda original: original.sqrt().roll(2, dims=3),  # another gamma, and an offset
    )

    sizes = [round(share * IMAGES) for share in SHARES]
    sites = zip(scanners, images.split(sizes), labels.split(sizes), strict=True)
    return [_split(scan(own_images), own_labels, 0.5) for scan, own_images, own_labels in sites]


def kinds_of_text(data: Path) -> list[Samples]:
    """Give five sites English, Python, German, Spanish and Italian, in windows that do not overlap."""
    fortunes = data / "fortunes"
    sources = (
        fortunes.glob("*.u8"),
        Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"),
        fortunes.glob("de/*.u8"),
        fortunes.glob("es/*.u8"),
        fortunes.glob("it/*.u8"),
    )
    generator = torch.Generator().manual_seed(0)

    sites = []
    for files, share in zip(sources, SHARES, strict=True):
        text = _read_ascii(files)
        count = round(share * WINDOWS)
        if len(text) < count * (CONTEXT + 1):
            raise SystemExit(f"{fortunes} lacks a language; see bench/README.md")

        windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT + 1)
        chosen = windows[torch.randperm(len(windows), generator=generator)[:count]].long()
        sites.append(_split(chosen[:, :-1], chosen[:, 1:], 0.75))
    return sites


def pool(sites: Sequence[Samples]) -> Samples:
    """Return all sites' samples as those of one site."""
    pooled = {}
    for part in ("train", "validation"):
        inputs, targets = zip(*(site[part] for site in sites), strict=True)
        pooled[part] = (torch.cat(inputs), torch.cat(targets))
    return pooled


def write(samples: Samples, directory: Path) -> Path:
    """Write a site's directory, and return it."""
    directory.mkdir(parents=True)
    torch.save(samples, directory / "samples.pt")
    return directory


def _read_mnist(data: Path) -> Pair:
    """Return the first training images, reduced to 14 by 14 pixels, and their labels."""
    pixels = np.fromfile(data / "MNIST/raw/train-images-idx3-ubyte", np.uint8, count=IMAGES * 28 * 28, offset=16)
    labels = np.fromfile(data / "MNIST/raw/train-labels-idx1-ubyte", np.uint8, count=IMAGES, offset=8)
    images = torch.from_numpy(pixels).reshape(-1, 1, 28, 28) / 255
    return avg_pool2d(images, 2), torch.from_numpy(labels).long()


def _read_ascii(files: Iterable[Path]) -> bytes:
    text = " ".join(file.read_text(encoding="ascii", errors="ignore") for file in sorted(files))
    return re.sub(r"\s+", " ", text).encode("ascii")


def _split(inputs: Tensor, targets: Tensor, train_share: float) -> Samples:
    end = round(train_share * len(inputs))
    # Without a copy, torch.save would write the whole tensor of which these are views.
    return {
        "train": (inputs[:end].clone(), targets[:end].clone()),
        "validation": (inputs[end:].clone(), targets[end:].clone()),
    }
