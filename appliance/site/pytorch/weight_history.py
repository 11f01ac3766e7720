"""Samples of the models that a site has had, which tell a moving average from a model that derives from the global."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.pytorch.weight_samples import (
    Sample,
    find_trained_weights,
    match_rounded,
    take_samples,
    values_per_tensor,
)

_MIN_VALUES = 16
"""Three earlier models can explain fewer values by accident."""
_MIN_EXPLAINED_SHARE = 0.4
_MAX_EXPLAINED_SHARE = 0.9
_ROUNDING_SHARE = 1e-6


class WeightHistory:
    """The model as the script has built it, as it was last evaluated and as it was last trained. An object to keep."""

    def __init__(self, module: ScriptModule) -> None:
        self._module = module
        weights = find_trained_weights(module)
        self.count = values_per_tensor(len(weights))

        self.positions: dict[str, range] = {}
        """Where a sample of the whole model has each tensor's values."""
        self._size = 0
        for name, tensor in weights.items():
            self.positions[name] = range(self._size, self._size + min(tensor.numel(), self.count))
            self._size = self.positions[name].stop

        self._built = self.sample_model()
        self._kept: dict[str, Sample | None] = {"evaluated": None, "trained": None}

    def state_dict(self) -> dict[str, Any]:
        return self._kept

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._kept = dict(state)

    def remember_evaluated(self, sample: Sample | None) -> None:
        self._kept["evaluated"] = sample

    def remember_trained(self) -> None:
        self._kept["trained"] = self.sample_model()

    def sample_model(self) -> Sample | None:
        weights = find_trained_weights(self._module)
        values = self.sample([weights[name] for name in self.positions if name in weights])
        return values if values is not None and len(values) == self._size else None

    def sample(self, tensors: Sequence[Tensor]) -> Sample | None:
        samples = take_samples(tensors, self.count)
        return None if samples is None else np.concatenate(samples)

    def is_as_built(self, values: Sample, positions: Sequence[int]) -> bool:
        return self._built is not None and bool(match_rounded(values, self._built[positions]).all())

    def explains(self, values: Sample, current: Sample, positions: Sequence[int]) -> bool:
        """Return whether values that differ from the current model's are mostly a mixture of the earlier models.

        Rounding, pruning or normalizing the current model gives differences that have nothing to do with those.
        """
        models = [each for each in (self._built, *self._kept.values()) if each is not None and len(each) == self._size]
        earlier = [each[positions] for each in models]
        if len(values) < min(_MIN_VALUES, self._size) or not np.isfinite(np.stack([values, current, *earlier])).all():
            return False
        if any(match_rounded(values, each).all() for each in earlier):
            return True

        if self._built is not None and _is_multiple(values - self._built[positions], current - self._built[positions]):
            return False  # a merge of the current model with the pretrained one

        gaps = [each - current for each in earlier if not match_rounded(each, current).all()]
        if not gaps or _is_multiple(values - current, current):  # as after pruning
            return False
        without_history = _fit_error(values - current, [current])  # clipping shrinks, and so resembles any other model
        with_history = _fit_error(values - current, [current, *gaps])
        needed = np.clip(_MIN_VALUES / len(values), _MIN_EXPLAINED_SHARE, _MAX_EXPLAINED_SHARE)
        return bool(with_history <= (1 - needed) * without_history)


def _is_multiple(target: Sample, vector: Sample) -> bool:
    return len(target) >= _MIN_VALUES and _fit_error(target, [vector]) <= _ROUNDING_SHARE * float(target @ target)


def _fit_error(target: Sample, columns: Sequence[Sample]) -> float:
    """Return the squared error of the least-squares fit."""
    matrix = np.stack(columns, axis=1)
    coefficients, *_ = np.linalg.lstsq(matrix, target, rcond=None)
    return float(np.square(target - matrix @ coefficients).sum())
