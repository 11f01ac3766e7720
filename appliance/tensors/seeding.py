"""Seeds the global random generators that a task's code may use. Privacy noise comes from none of them."""

import random
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import numpy as np
import torch

from appliance.tensors.nested_tensors import CPU

_T = TypeVar("_T")


def derive_seed(*entropy: int) -> int:
    """Derive one seed from several integers."""
    state = np.random.SeedSequence(entropy).generate_state(n_words=1)
    return int(state[0])


def secret_seed() -> int:
    """Return a seed for a private study. With a known seed, a sample would predictably shift other samples' dropout."""
    return secrets.randbits(62)


def seed_all(seed: int, device: torch.device = CPU) -> None:
    """Seed the generators of PyTorch, NumPy and Python in this process."""
    _seed_torch(seed, device)
    _seed_numpy_and_python(seed)


@contextmanager
def seeded(seed: int, device: torch.device = CPU) -> Iterator[None]:
    """Seed the generators of the CPU and of ``device``, and restore their states afterwards."""
    gpus = [device] if device.type == "cuda" else []
    numpy_state = np.random.get_state()
    python_state = random.getstate()
    try:
        with torch.random.fork_rng(devices=gpus):
            seed_all(seed)
            for gpu in gpus:
                with torch.cuda.device(gpu):  # a script's model need not be on the current one
                    torch.cuda.manual_seed(seed)
            yield
    finally:
        np.random.set_state(numpy_state)
        random.setstate(python_state)


def seed_each(batches: Iterable[_T], seed: int, device: torch.device) -> Iterator[_T]:
    """Yield batches with consecutive seeds, so that randomness such as dropout is reproducible even after resuming."""
    # NumPy and Python before loading: a task's code continues the sequences from which ``Stored`` has drawn.
    _seed_numpy_and_python(seed)
    for batch_seed, batch in enumerate(batches, start=seed):
        _seed_torch(batch_seed, device)
        yield batch
        _seed_numpy_and_python(batch_seed + 1)


def _seed_torch(seed: int, device: torch.device) -> None:
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed(seed)


def _seed_numpy_and_python(seed: int) -> None:
    np.random.seed(seed % 2**32)
    random.seed(seed)
