"""The gradient scalers among a script's kept objects, which skip steps until they have found their scale."""

from collections.abc import Iterable
from typing import Any

from torch import nn

_MIN_SCALE = 1.0
"""If gradients overflow even without scaling, the data is at fault. A lower scale would outlast its correction."""
_MIN_REDUCTION = 16.0
"""A round with one step only halves the scale, and has just two repeats in which to find it."""


class GradientScalers:
    """Recognizes a scaler by its state, because libraries wrap ``GradScaler`` in their own classes."""

    def __init__(self, keep: Iterable[Any]) -> None:
        self._scalers = list(filter(_is_scaler, keep))
        self._earlier_scales: list[float] = []

    def remember(self) -> None:
        """Record the scales with which an attempt at a round begins."""
        self._earlier_scales = self._scales()

    def have_backed_off(self) -> bool:
        """Return whether a scaler has lowered its scale since ``remember``, which it does after a skipped step."""
        return any(scale < earlier for scale, earlier in zip(self._scales(), self._earlier_scales, strict=True))

    def have_collapsed(self) -> bool:
        """Return whether a scale has fallen so far since ``remember`` that no overflow explains it."""
        scales = zip(self._scales(), self._earlier_scales, strict=True)
        return any(scale < min(earlier, _MIN_SCALE) for scale, earlier in scales)

    def scales_for_repeat(self) -> list[float]:
        """Return the scales with which a round can succeed, after this attempt has skipped all of its steps."""
        scales = []
        for scale, earlier in zip(self._scales(), self._earlier_scales, strict=True):
            reduced = max(earlier / _MIN_REDUCTION, _MIN_SCALE)
            scales.append(min(scale, reduced) if scale < earlier else earlier)
        return scales

    def set_scales(self, scales: Iterable[float]) -> None:
        for scaler, scale in zip(self._scalers, scales, strict=True):
            scaler.load_state_dict({**scaler.state_dict(), "scale": scale})

    def _scales(self) -> list[float]:
        return [float(scaler.state_dict()["scale"]) for scaler in self._scalers]


def _is_scaler(kept: Any) -> bool:
    if isinstance(kept, nn.Module) or hasattr(kept, "param_groups") or not hasattr(kept, "state_dict"):
        return False
    state = kept.state_dict()
    return isinstance(state, dict) and {"scale", "backoff_factor"} <= state.keys()
