"""Divides training samples among shards: seeded, disjoint, complete, and no shard empty. Pure."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray
from safetensors import SafetensorError

Indices = NDArray[np.int64]


def partition(labels: NDArray[np.uint8], shards: int, alpha: float | None, seed: int) -> list[Indices]:
    """Divide samples among shards.

    Args:
        labels: uint8 [samples].
        shards: how many parts; at most as many as there are samples.
        alpha: None for IID; else the concentration of the Dirichlet distribution.
        seed: the same seed gives the same parts.

    Returns:
        for each shard the indices of its samples, ascending.

    Raises:
        ValueError: if there are fewer samples than shards.
    """
    if not 1 <= shards <= labels.size:
        raise ValueError(f"{labels.size} samples can't be divided among {shards} shards")
    random = np.random.default_rng(seed)
    parts = _iid(labels.size, shards, random) if alpha is None else _dirichlet(labels, shards, alpha, random)
    return [np.sort(part) for part in parts]


def _iid(samples: int, shards: int, random: np.random.Generator) -> list[Indices]:
    """Cut a random order into parts that differ by one sample at most."""
    return np.array_split(random.permutation(samples), shards)


def _dirichlet(labels: NDArray[np.uint8], shards: int, alpha: float, random: np.random.Generator) -> list[Indices]:
    """Divide each label by proportions drawn from a symmetric Dirichlet distribution.

    Source: Yurochkin et al. 2019, "Bayesian Nonparametric Federated Learning of Neural Networks", section 4; Hsu, Qi
    and Brown 2019 for what alpha does: the smaller, the fewer labels a shard sees.
    """
    pieces: list[list[Indices]] = [[] for _ in range(shards)]
    for label in np.unique(labels):
        members = random.permutation(np.flatnonzero(labels == label))
        cuts = np.round(np.cumsum(_proportions(shards, alpha, random))[:-1] * members.size).astype(np.int64)
        for shard, piece in enumerate(np.split(members, cuts)):
            pieces[shard].append(piece)
    return _fill_empty([np.concatenate(each) for each in pieces])


def _proportions(shards: int, alpha: float, random: np.random.Generator) -> NDArray[np.float64]:
    proportions: NDArray[np.float64] = random.dirichlet(np.full(shards, alpha))
    if np.isfinite(proportions).all():
        return proportions
    # For a tiny alpha, NumPy's draw underflows to 0/0. In that limit one shard gets the whole label.
    whole = np.zeros(shards)
    whole[random.integers(shards)] = 1.0
    return whole


def _fill_empty(parts: list[Indices]) -> list[Indices]:
    """Give each empty shard one sample of the largest shard: without data, a site could never take part in a round."""
    for empty in (shard for shard, part in enumerate(parts) if part.size == 0):
        largest = max(range(len(parts)), key=lambda shard: parts[shard].size)
        parts[empty], parts[largest] = parts[largest][:1], parts[largest][1:]
    return parts


# Labelled images in memory, and the file that holds a node's shard of them. No torch here, and no torchvision.


@dataclass(frozen=True, slots=True)
class Examples:
    """Images and their labels.

    Attributes:
        images: uint8 [samples, 28, 28], 0 is background. A quarter of float32's memory; a batch becomes float32 when
            it is used, which costs nothing that can be measured.
        labels: uint8 [samples], 0 to 9.
    """

    images: NDArray[np.uint8]
    labels: NDArray[np.uint8]

    def __post_init__(self) -> None:
        right_types = self.images.dtype == self.labels.dtype == np.uint8
        right_shapes = self.labels.ndim == 1 and self.images.shape == (self.labels.size, 28, 28)
        if not right_types or not right_shapes or self.labels.size == 0 or self.labels.max() > 9:
            raise ValueError("not labelled images of 28x28 bytes")

    def __len__(self) -> int:
        return int(self.labels.size)

    def take(self, indices: NDArray[np.int64]) -> "Examples":
        """Return a copy of the examples at these places, in this order."""
        return Examples(self.images[indices], self.labels[indices])


@dataclass(frozen=True, slots=True)
class Shard:
    """One node's training examples and held-out examples.

    Attributes:
        number: of the shard, from 0.
        training: this node's own examples.
        held_out: this node's share of the examples that no node trains on. All shares together make the whole set.
    """

    number: int
    training: Examples
    held_out: Examples


def encode(training: Examples, held_out: Examples) -> bytes:
    """Return the safetensors bytes of a shard's file."""
    return safetensors.numpy.save(
        {
            "training.images": training.images,
            "training.labels": training.labels,
            "held_out.images": held_out.images,
            "held_out.labels": held_out.labels,
        }
    )


def read(path: Path) -> tuple[Examples, Examples]:
    """Return the training and the held-out examples of a file that ``encode`` made.

    Raises:
        OSError: if it can't be read.
        ValueError: if it is damaged or not a shard's file.
    """
    try:
        tensors = safetensors.numpy.load(path.read_bytes())
        return (
            Examples(tensors["training.images"], tensors["training.labels"]),
            Examples(tensors["held_out.images"], tensors["held_out.labels"]),
        )
    except (SafetensorError, KeyError) as error:
        raise ValueError(f"{path} is not a shard's file: {error}") from None
