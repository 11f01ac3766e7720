"""Draws the synthetic replies of a recording, with the structure of one real reply of this site's ClientApp.

The run ``falling`` has small updates and counts and falling metrics, and ``rising`` the opposite. No value of the real
reply is used, because the ServerApp might put it into a message, and so into the bundle. The only exceptions are the
texts and integers that the user accepts.
"""

import itertools
from collections.abc import Collection
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.trainer.flower.exchange_files import Arrays
from appliance.trainer.flower.plan import Attempt, RealReply, Records, config_values, metric_items

_MAX_INCREMENT = 50
_MAX_COUNT = 10
"""The exclusive upper bound of a count, before it is scaled."""
_MAX_INDEX = 16
"""A larger integer stays a random count, which shows better than an index that a config value depends on it."""
_OVERFLOWING_DTYPES = ("float16", "int32", "uint32")
"""Some of Flower's means multiply arrays by counts. Narrower integers overflow with real counts too."""
_RELATIVE_WIDTH = 0.02
_MIN_WIDTH_IN_EPSILONS = 400
"""Smaller steps would vanish in the rounding error of float16, so that any strategy would look like FedAvg."""
_TYPICAL_WEIGHT = 0.05


class SyntheticReplies:
    """The replies of one attempt at a run.

    Attributes:
        count_keys: the metrics by which a strategy is known to weight the replies.
        replaced_texts: the metrics whose text or bytes were replaced with random ones.
        replaced_integers: the integer metrics that may be something else than a count, such as an index.
    """

    def __init__(self, run: str, sites: int, attempt: Attempt, accepted: Collection[str]) -> None:
        self._is_rising = run == "rising"
        self._sites = sites
        self._attempt = attempt
        self._accepted = accepted
        seed = 1 if self._is_rising else 0
        self._random = np.random.default_rng(seed)
        self._max_scale = 10**5
        self._round = 0

        self.count_keys: set[str] = set()
        self.replaced_texts: set[str] = set()
        self.replaced_integers: list[str] = []

    def update(self, arrays: Arrays, real: RealReply) -> Arrays:
        """Return a model after a synthetic step, in the order and the dtypes of the real reply."""
        float_names = {name for name, dtype in real["dtypes"].items() if np.dtype(dtype).kind == "f"}
        moved_names = set(real["changed"])
        has_trained = bool(moved_names & float_names)
        if not (self._attempt.has_relative_steps and has_trained):  # otherwise, frozen floats keep their values
            moved_names |= float_names

        update = {}
        for name, dtype in real["dtypes"].items():
            values = arrays[name]
            if name in moved_names and name in float_names:
                values = self._move_floats(values, dtype)
            elif name in moved_names:
                values = values + self._random.integers(1, _MAX_INCREMENT, size=values.shape)

            if name not in float_names and values.dtype.kind == "f":
                values = np.rint(values)
            update[name] = np.asarray(values).astype(dtype, copy=False)
            self._limit_counts(update[name])
        return update

    def _move_floats(self, values: NDArray[Any], reply_dtype: str) -> NDArray[Any]:
        """Return an array after a random step. Variances stay positive."""
        step = self._random.random(values.shape, np.float32) - 0.5
        if self._attempt.has_relative_steps:
            float_dtypes = [dtype for dtype in (values.dtype, np.dtype(reply_dtype)) if dtype.kind == "f"]
            epsilon = max(float(np.finfo(dtype).eps) for dtype in float_dtypes)
            step *= max(_RELATIVE_WIDTH, _MIN_WIDTH_IN_EPSILONS * epsilon)
            step = step * np.where(values == 0, _TYPICAL_WEIGHT, values)
        elif self._is_rising:
            step *= 30
        else:
            step *= 0.03

        moved: NDArray[Any] = values + step
        if (values >= 0).all():
            return abs(moved)
        return moved

    def _limit_counts(self, array: NDArray[Any]) -> None:
        """Keep the counts so small that the sum of all sites' weighted arrays fits into this array's dtype."""
        if array.dtype.name not in _OVERFLOWING_DTYPES:
            return
        if array.dtype.kind == "f":
            limit = float(np.finfo(array.dtype).max)
        else:
            limit = float(np.iinfo(array.dtype).max)

        largest = max(float(array.max(initial=0)), -float(array.min(initial=0)))
        largest += _MAX_INCREMENT  # another site's step may be larger
        scale = limit / (largest * _MAX_COUNT * self._sites)
        if scale < self._max_scale:
            self._max_scale = max(1, int(scale))

    def records(self, site: int, round_number: int, real: RealReply) -> Records:
        """Return a copy of a real reply's records, with synthetic values for a site."""
        self._round = round_number
        records = real["records"]
        metrics = metric_items(records)
        copy = {name: (kind, dict(items)) for name, (kind, items) in records.items()}
        for (name, key), value in config_values(records).items():
            _, items = copy[name]
            if (name, key) in metrics:
                items[key] = self._value(site, key, value)
            elif key != "code":  # the message in the status record of a ``NumPyClient``
                items[key] = self._text(value)
        return copy

    def _value(self, site: int, key: str, value: object) -> object:
        """Return a site's replacement for one encoded value of the real reply."""
        if isinstance(value, bool):  # site 0 differs from the other sites, and the runs differ from each other
            if site == 0:
                return self._is_rising
            return not self._is_rising
        if isinstance(value, list):
            return [self._value(site, key, item) for item in value]
        if isinstance(value, int | float) and self._is_count(key, value):
            return self._count(site)
        if isinstance(value, int):
            return self._integer(site, key, value)
        if isinstance(value, float):
            falling = self._random.uniform(0.7, 1) / (self._round + 1) ** 3
            return 1 - falling if self._is_rising else falling

        # The value is text or bytes.
        if key in self._accepted:
            return value
        self.replaced_texts.add(key)
        return self._text(value)

    def _is_count(self, key: str, value: float) -> bool:
        if "examples" in key:
            return True
        return key in self.count_keys and float(value).is_integer()

    def _text(self, value: object) -> object:
        text = self._random.bytes(4).hex()
        return text if isinstance(value, str) else {"bytes": text}

    def _count(self, site: int) -> int:
        if self._is_rising:
            scale = 10**5
        elif site == 0:
            scale = 1
        else:
            scale = 30
        return int(self._random.integers(2, _MAX_COUNT)) * min(scale, self._max_scale)

    def _integer(self, site: int, key: str, value: int) -> int:
        """Return a count, or else a number that identifies the site."""
        if key not in self.replaced_integers:
            self.replaced_integers.append(key)

        first_index = self._attempt.first_index
        if first_index is None:
            return self._count(site)
        if key in self._accepted:  # only here, so that an app which runs without the real value never gets it
            return value
        if not 0 <= value <= max(self._sites, _MAX_INDEX):
            return self._count(site)

        # Each key has its own order of the sites, so that the key which weights the updates can be identified.
        orders = itertools.cycle(itertools.permutations(range(self._sites)))
        order = next(itertools.islice(orders, self.replaced_integers.index(key), None))
        if self._is_rising:
            order = order[::-1]
        return first_index + order[site]
