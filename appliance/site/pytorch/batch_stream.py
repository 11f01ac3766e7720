"""The batches of a trainer that counts steps. They continue where the last round stopped, also after a restart."""

import contextlib
import itertools
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from appliance.common.errors import OperatorError
from appliance.site.pytorch.kept_state import forked_random_state, random_state, set_random_state
from appliance.system.study_seed import release_study_seed

_END = object()


class BatchStream:
    """Repeated passes over a loader, as an object to keep.

    Each pass has its own random generators, whose seed follows from its number. So after a restart, reading the pass
    again gives the same batches, whatever the model's dropout has drawn between them.

    Attributes:
        passes: the number of finished passes.
        position: the number of batches that were taken from the present pass.
    """

    def __init__(self, batches: Iterable[Any], loaders: Sequence[Any], limit: int | None = None) -> None:
        """``loaders`` are those from which ``batches`` reads. A pass ends after ``limit`` batches, if it has more."""
        self._limit = limit
        self._batches = batches
        self._loaders = loaders
        release_study_seed()  # a trainer creates its stream before the loop
        self._seed = torch.initial_seed()
        self.passes = 0
        self.position = 0
        self._iterator: Iterator[Any] | None = None
        self._random_state: dict[str, Any] = {}

    def state_dict(self) -> dict[str, int]:
        return {"seed": self._seed, "passes": self.passes, "position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        if state != self.state_dict():
            self._seed = state["seed"]
            self.passes = state["passes"]
            self.position = state["position"]
            self._iterator = None

    def skip(self, batches: int, pass_length: int | None) -> None:
        """Begin after the batches that an earlier run has trained. ``pass_length`` is None if it is unknown."""
        self.passes, self.position = divmod(batches, pass_length) if pass_length else (0, batches)

    def next_batch(self) -> Any:
        """Raises OperatorError if the loader is empty."""
        with self._own_generators():
            if self._iterator is None:
                self._iterator = self._replay_pass()
            batch = next(self._iterator, _END)

            if batch is _END:
                self.passes += 1
                self.position = 0
                self._iterator = self._replay_pass()
                batch = next(self._iterator, _END)

        if batch is _END:
            raise OperatorError("the training data has no batches left; a stream must begin again for each iterator")
        self.position += 1
        return batch

    @contextlib.contextmanager
    def _own_generators(self) -> Iterator[None]:
        with forked_random_state(has_cuda=False):
            if self._random_state:
                set_random_state(self._random_state)
            yield
            self._random_state = random_state(has_cuda=False)

    def _replay_pass(self) -> Iterator[Any]:
        """Return the present pass, without the batches that were taken from it."""
        seed = int(np.random.SeedSequence([self._seed, self.passes]).generate_state(1)[0])
        random.seed(seed)
        np.random.seed(seed)
        torch.default_generator.manual_seed(seed)
        for loader in self._loaders:
            set_epoch(loader, self.passes)
            for part in _parts_of(loader):
                if isinstance(generator := getattr(part, "generator", None), torch.Generator):
                    generator.manual_seed(seed)

        iterator = itertools.islice(self._batches, self._limit)
        for _ in range(self.position):
            if next(iterator, _END) is _END:
                break
        return iterator


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell a loader and its samplers the epoch by which they shuffle."""
    for part in _parts_of(loader):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def _parts_of(loader: Any) -> Iterator[Any]:
    """Yield a loader and its samplers. Accelerate wraps one batch sampler in another."""
    while loader is not None:
        yield loader
        if (sampler := getattr(loader, "sampler", None)) is not None:
            yield sampler
        loader = getattr(loader, "batch_sampler", None)
