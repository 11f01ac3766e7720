"""IID and Dirichlet (non-IID) partitioning of a dataset, and the file format of image shards. Does not import torch."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray
from safetensors import SafetensorError

Indices = NDArray[np.int64]


def partition(labels: NDArray[np.integer], shards: int, alpha: float | None, seed: int) -> list[Indices]:
    """Partition samples into disjoint, non-empty shards that cover the dataset.

    Args:
        labels: integers [samples].
        shards: the number of shards, at most the number of samples.
        alpha: the concentration of the Dirichlet distribution; None for IID.
        seed: the same seed gives the same partition.

    Returns:
        The sorted sample indices of each shard.

    Raises:
        ValueError: if there are fewer samples than shards.
    """
    if not 1 <= shards <= labels.size:
        raise ValueError(f"{labels.size} samples can't be divided among {shards} shards")

    rng = np.random.default_rng(seed)
    if alpha is None:
        parts = _iid(labels.size, shards, rng)
    else:
        parts = _dirichlet(labels, shards, alpha, rng)
    return [np.sort(part) for part in parts]


def _iid(samples: int, shards: int, rng: np.random.Generator) -> list[Indices]:
    """Split a random permutation into parts whose sizes differ by at most one."""
    return np.array_split(rng.permutation(samples), shards)


def _dirichlet(labels: NDArray[np.integer], shards: int, alpha: float, rng: np.random.Generator) -> list[Indices]:
    """Split each class by proportions drawn from a symmetric Dirichlet distribution.

    Source: Yurochkin et al. 2019, "Bayesian Nonparametric Federated Learning of Neural Networks", section 4. For the
    effect of alpha, see Hsu, Qi and Brown 2019: the smaller it is, the fewer classes each shard gets.
    """
    pieces: list[list[Indices]] = [[] for _ in range(shards)]
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label))
        proportions = _proportions(shards, alpha, rng)
        cut_fractions = np.cumsum(proportions)[:-1]
        cuts = np.round(cut_fractions * members.size).astype(np.int64)
        for shard, piece in enumerate(np.split(members, cuts)):
            pieces[shard].append(piece)

    return _fill_empty([np.concatenate(shard_pieces) for shard_pieces in pieces])


def _proportions(shards: int, alpha: float, rng: np.random.Generator) -> NDArray[np.float64]:
    """Draw the fraction of one class that each shard gets."""
    proportions: NDArray[np.float64] = rng.dirichlet(np.full(shards, alpha))
    if np.isfinite(proportions).all():
        return proportions

    # For a tiny alpha, NumPy's draw underflows to 0/0. In that limit one shard gets the whole label.
    one_hot = np.zeros(shards)
    one_hot[rng.integers(shards)] = 1.0
    return one_hot


def _fill_empty(parts: list[Indices]) -> list[Indices]:
    """Move one sample from the largest shard to each empty one, since a site without data can't join a round."""
    for shard in range(len(parts)):
        if parts[shard].size == 0:
            sizes = [part.size for part in parts]
            largest = sizes.index(max(sizes))
            parts[shard] = parts[largest][:1]
            parts[largest] = parts[largest][1:]
    return parts


@dataclass(frozen=True, slots=True)
class Examples:
    """Images and their labels.

    Attributes:
        images: uint8 [samples, 28, 28], where 0 is the background. This takes a quarter of the memory of float32, and
            converting each batch on use has no measurable cost.
        labels: uint8 [samples], 0 to 9.
    """

    images: NDArray[np.uint8]
    labels: NDArray[np.uint8]

    def __post_init__(self) -> None:
        if not self._is_valid():
            raise ValueError("expected uint8 images of 28x28 pixels with labels from 0 to 9")

    def _is_valid(self) -> bool:
        if self.images.dtype != np.uint8 or self.labels.dtype != np.uint8:
            return False
        if self.labels.ndim != 1 or self.images.shape != (self.labels.size, 28, 28):
            return False
        return self.labels.size > 0 and int(self.labels.max()) <= 9

    def __len__(self) -> int:
        return int(self.labels.size)

    def take(self, indices: NDArray[np.int64]) -> "Examples":
        """Return a copy of the examples at these indices, in this order."""
        return Examples(images=self.images[indices], labels=self.labels[indices])


@dataclass(frozen=True, slots=True)
class Shard:
    """One node's training and validation examples.

    Attributes:
        number: the zero-based index of the shard.
        training: this node's training set.
        held_out: this node's part of the validation set. The parts of all nodes together cover the whole set.
    """

    number: int
    training: Examples
    held_out: Examples


def encode_shard(training: Examples, held_out: Examples) -> bytes:
    """Serialize a shard as safetensors bytes."""
    return safetensors.numpy.save(
        {
            "training.images": training.images,
            "training.labels": training.labels,
            "held_out.images": held_out.images,
            "held_out.labels": held_out.labels,
        }
    )


def read_shard(path: Path) -> tuple[Examples, Examples]:
    """Return the training and validation examples from a file written with ``encode_shard``.

    Raises:
        OSError: if it can't be read.
        ValueError: if it is corrupt or not a shard file.
    """
    try:
        tensors = safetensors.numpy.load(path.read_bytes())
        return (
            Examples(images=tensors["training.images"], labels=tensors["training.labels"]),
            Examples(images=tensors["held_out.images"], labels=tensors["held_out.labels"]),
        )
    except (SafetensorError, KeyError) as error:
        raise ValueError(f"{path} is not a shard file: {error}") from None
