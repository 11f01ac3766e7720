"""Finds masks that differ between sites, and whose average is therefore no mask."""

from collections.abc import Mapping

import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.site.pytorch.script_module import ScriptModule

AVERAGED_MASK = "averaged-mask"

_ROUNDING = 1e-3
"""Aggregation rounds equal values by far less, and the smallest site of a consortium has a larger share."""


def is_mask(tensor: Tensor) -> bool:
    """Return whether a tensor consists of 0 and 1, or of -1 and 1. A flag or a counter has only one of them."""
    if tensor.numel() < 2 or tensor.is_complex():
        return False

    values = tensor.detach().float()
    low = float(values.min())
    if low not in (0, -1) or values.max() != 1:
        return False
    return bool(((values == low) | (values == 1)).all())


class MaskCheck:
    """The shared masks that this site's training has set, as an object to keep.

    No site sees another's mask, so only the next global model shows whether they were equal.
    """

    def __init__(self, module: ScriptModule) -> None:
        self._module = module
        self._names: set[str] = set()
        self._before: dict[str, Tensor] = {}

    @property
    def has_masks(self) -> bool:
        return bool(self._names)

    def before_training(self) -> None:
        self._before = {name: mask.to(torch.int8, copy=True) for name, mask in self._find_masks().items()}

    def after_training(self) -> None:
        masks = self._find_masks()
        self._names &= masks.keys()
        for name, mask in masks.items():
            before = self._before.get(name)
            if before is None or not before.to(mask).equal(mask):
                self._names.add(name)
        self._before = {}

    def require_whole_numbers(self, weights: Mapping[str, Tensor]) -> None:
        """Raise OperatorError if a mask has fractions in a global model, whose ``weights`` must be in float32."""
        for name in sorted(self._names & weights.keys()):
            values = weights[name]
            is_fraction = (values - values.round()).abs() > _ROUNDING
            has_counts = values.abs().max() > 1 + _ROUNDING  # other sites have counted further than this one
            if is_fraction.any() and not has_counts:
                raise OperatorError(
                    f"the sites have set the mask {name} differently, so their average is no mask: "
                    f"{int(is_fraction.sum())} of its {values.numel()} values are fractions",
                    kind=AVERAGED_MASK,
                    remedy="compute it from the global model, before a round's first step, or keep one at each site "
                    f'with local=["{name}"], and start a new study',
                )

    def state_dict(self) -> dict[str, list[str]]:
        return {"names": sorted(self._names)}

    def load_state_dict(self, state: Mapping[str, list[str]]) -> None:
        self._names = set(state["names"])

    def _find_masks(self) -> dict[str, Tensor]:
        tensors = self._module.tensors()
        return {name: tensors[name].detach() for name in self._module.statistics if is_mask(tensors[name])}
