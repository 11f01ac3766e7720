"""Finds the copies of a site's earlier weights that its optimizers and its kept objects hold when a round begins."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

from appliance.site.pytorch import weight_moves
from appliance.site.pytorch.optimizer_state import parameters_of
from appliance.site.pytorch.weight_samples import Sample, match_rounded, take_samples

_MAX_DEPTH = 4
"""``param_groups`` is an attribute with a list of dictionaries of lists."""
_MAX_CANDIDATES = 64
"""For each weight. A transformer has hundreds of tensors of one shape."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundStart:
    """The sampled weights of a round.

    Attributes:
        count: the most values of one tensor.
        base: the samples of the global model.
        earlier: those of the site's earlier models.
        own_ids: the IDs of all of the model's parameters, which are no copies.
    """

    tensors: Sequence[Tensor]
    count: int
    base: list[Sample]
    earlier: Sequence[list[Sample]]
    own_ids: Collection[int]


@dataclass(slots=True, kw_only=True)
class _Copy:
    holder: object
    tensor: Tensor
    index: int
    """The position of the copied weight among the sampled ones."""
    values: Sample
    """As they were before the latest step."""
    is_trained: bool
    """Whether it is a parameter of its holder."""
    was_exact: bool
    """Whether it began the round with exactly the site's earlier weights."""


class WeightCopies:
    """A copy proves nothing by itself, because an optimizer may only record the weights, as ASGD does.

    Args:
        is_refreshed: whether the script has declared that it adapts its copies to each global model.
    """

    def __init__(self, start: RoundStart, keep: Sequence[Any], *, is_refreshed: bool) -> None:
        self._start = start
        self._unexamined = [each for each in keep if not isinstance(each, nn.Module)]
        self._is_refreshed = is_refreshed
        self._steps: dict[int, int] = {}
        """The number of each optimizer's steps, by its ID."""
        self._copies: list[_Copy] = []

    def before_step(self, optimizer: Optimizer, weights: list[Sample]) -> None:
        """Search as late as this, because the loop's body may refresh its copies from the present ``weights``."""
        for copy in self._copies:
            copy.values = self._sample(copy)

        holders = [each for each in self._unexamined if each is not optimizer]
        self._unexamined = []
        if id(optimizer) not in self._steps:
            holders.insert(0, optimizer)
        self._steps[id(optimizer)] = self._steps.get(id(optimizer), 0) + 1

        for holder in holders:
            for index in range(len(self._start.tensors)):
                self._copies += self._find_copies(holder, index, weights[index])

    def has_copy(self, optimizer: Optimizer) -> bool:
        return any(copy.holder is optimizer for copy in self._copies)

    def is_first_step(self, optimizer: Optimizer) -> bool:
        return self._steps.get(id(optimizer)) == 1

    def trains_copy(self, optimizer: Optimizer, before: list[Sample], after: list[Sample]) -> bool:
        """Return whether a step has trained both the weights and a copy of them, as that of Schedule-Free does."""
        if self._is_refreshed:
            return False

        trained = _parameter_ids(optimizer)
        copied = set()
        for copy in self._copies:
            is_state = copy.holder is optimizer and id(self._start.tensors[copy.index]) in trained
            if is_state and len(copy.values) >= weight_moves.MIN_COPY_VALUES:
                values = copy.values, self._sample(copy)
                weights = before[copy.index], after[copy.index]
                if weight_moves.is_trained_copy(values, weights):
                    copied.add(copy.index)

        large = [index for index, each in enumerate(before) if len(each) >= weight_moves.MIN_COPY_VALUES]
        stepped = [index for index in large if id(self._start.tensors[index]) in trained]
        return len(copied) * 2 > len(stepped)

    def find_source(self, before: list[Sample], after: list[Sample]) -> object | None:
        """Return the holder of the copy to which a move has taken the model; None if there is none."""
        for copy in self._copies:
            move = after[copy.index] - before[copy.index]
            has_approached = weight_moves.closes_gap(move, copy.values - before[copy.index])
            if has_approached and match_rounded(self._sample(copy), after[copy.index]).all():
                return copy.holder
        return None

    def find_averaged(self, before: list[Sample], after: list[Sample]) -> object | None:
        """Return the holder of a copy with which a move has blended the model; None if there is none."""
        for copy in self._copies:
            move = after[copy.index] - before[copy.index]
            if weight_moves.is_blend(move, self._sample(copy) - before[copy.index]):
                return copy.holder
        return None

    def find_working_copy(self) -> object | None:
        """Return the optimizer of a copy that the script has trained and then loaded; None if there is none."""
        copies = [copy for copy in self._copies if copy.is_trained and copy.was_exact]
        weights = take_samples(self._start.tensors, self._start.count) if copies else None
        for copy in copies:
            if weights is not None and np.array_equal(self._sample(copy), weights[copy.index]):
                return copy.holder
        return None

    def _find_copies(self, holder: object, index: int, present: Sample) -> list[_Copy]:
        base = self._start.base[index]
        earlier = [each[index] for each in self._start.earlier if not match_rounded(each[index], base).all()]
        if not earlier:
            return []

        tensors = _find_candidates(holder, self._start.tensors[index])
        candidates = [each for each in tensors if id(each) not in self._start.own_ids][:_MAX_CANDIDATES]
        trained = set(map(id, parameters_of(holder)))
        samples = take_samples(candidates, self._start.count) or []
        copies = []
        for tensor, values in zip(candidates, samples, strict=False):
            is_exact = any(match_rounded(values, each).all() for each in earlier)
            # A script that refreshes its copy may move it by the difference between the models.
            is_similar = not self._is_refreshed and any(weight_moves.resembles(values, each) for each in earlier)
            is_fresh = match_rounded(values, present).all()
            if (is_exact or (is_similar and not is_fresh)) and not match_rounded(values, base).all():
                is_trained = id(tensor) in trained
                copies.append(
                    _Copy(
                        holder=holder,
                        tensor=tensor,
                        index=index,
                        values=values,
                        is_trained=is_trained,
                        was_exact=is_exact,
                    )
                )
        return copies

    def _sample(self, copy: _Copy) -> Sample:
        samples = take_samples([copy.tensor], self._start.count)
        return samples[0] if samples and samples[0].shape == copy.values.shape else copy.values


def _find_candidates(holder: object, weight: Tensor) -> list[Tensor]:
    """Return a holder's tensors of a weight's shape, except the weights that it trains beside it, and their states."""
    content = dict(holder) if isinstance(holder, Mapping) else dict(getattr(holder, "__dict__", {}))
    excluded = {id(weight)}
    if isinstance(holder, Optimizer):
        state = content.pop("state", {})
        if id(weight) in _parameter_ids(holder):
            content["state"] = state.get(weight)
            excluded = _parameter_ids(holder)

    tensors = {id(each): each for each in _find_tensors(content, _MAX_DEPTH) if id(each) not in excluded}
    return [each for each in tensors.values() if each.shape == weight.shape and each.is_floating_point()]


def _find_tensors(value: object, depth: int) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif depth and isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _find_tensors(item, depth - 1)


def _parameter_ids(optimizer: Optimizer) -> set[int]:
    return set(map(id, parameters_of(optimizer)))
