"""Serialization of boosted trees as safetensors, and inference that needs only PyTorch."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from appliance.aggregation.serialization import Array, layout_of, parse, serialise
from appliance.common.errors import RemoteError
from appliance.common.model_metadata import TensorLayout

DEPTH = 6
"""The maximum tree depth. Trees are stored as implicit perfect binary trees: node 1 is the root, and node N has the
children 2N and 2N + 1, so there are no pointers to validate."""

_SIZE = 2**DEPTH
_ZERO = 1e-35
"""LightGBM treats values up to this magnitude as 0."""
_MOST_CELLS = 2**28
"""Limit on the category lookup table (sets times codes, one byte each). 3,000 trees with 4,096 codes need less."""
_AT_ONCE = 64
"""The number of trees evaluated together. Larger chunks need more memory and are slower."""


def packed(model: Mapping[str, Any], base: NDArray[np.float64], width: int) -> bytes:
    """Serialize the result of ``lightgbm.Booster.dump_model`` as safetensors bytes.

    Args:
        base: the initial logits, to which the trees' outputs are added.
        width: the number of input features.
    """
    roots = [tree["tree_structure"] for tree in model["tree_info"]]
    columns, thresholds, sets, values = np.zeros((4, len(roots), _SIZE), np.float32)
    codes: dict[str, int] = {}
    for tree, root in enumerate(roots):
        waiting = [(root, 1, _SIZE)]
        while waiting:
            node, place, leaves = waiting.pop()
            if "leaf_value" in node:  # fill the whole subtree with the leaf's value
                first = place * leaves - _SIZE
                values[tree, first : first + leaves] = node["leaf_value"]
                continue
            columns[tree, place] = node["split_feature"]
            if node["decision_type"] == "==":
                thresholds[tree, place] = np.inf
                sets[tree, place] = codes.setdefault(node["threshold"], len(codes) + 1)
            else:
                thresholds[tree, place] = _rounded_down(node["threshold"])
                # If training saw no missing value, LightGBM treats one as 0.
                if node["default_left"] if node["missing_type"] == "NaN" else node["threshold"] >= 0:
                    columns[tree, place] += width
            waiting += [
                (node["left_child"], 2 * place, leaves // 2),
                (node["right_child"], 2 * place + 1, leaves // 2),
            ]
    members = [[number, int(code)] for text, number in codes.items() for code in text.split("||")]
    arrays = {
        "base": base.astype(np.float32),
        "columns": columns,
        "members": np.array(members, np.float32).reshape(-1, 2),
        "sets": sets,
        "thresholds": thresholds,
        "values": values,
        "width": np.array([width], np.float32),
    }
    return serialise(arrays, tuple(TensorLayout(name, "F32", each.shape) for name, each in arrays.items()))


def _rounded_down(threshold: float) -> np.float32:
    """Return the largest float32 that does not exceed the threshold, which splits float32 values identically."""
    with np.errstate(over="ignore"):
        rounded = np.float32(threshold)
    return rounded if float(rounded) <= threshold else np.nextafter(rounded, np.float32(-np.inf))


def trees_in(content: bytes) -> nn.Module:
    """Deserialize trees into a module that maps a feature matrix to one logit per class.

    Raises:
        RemoteError: the bytes are corrupt or inconsistent.
    """
    return _Forest(parse(content, layout_of(content)))


class _Forest(nn.Module):
    def __init__(self, arrays: Mapping[str, Array]) -> None:
        super().__init__()
        try:
            base, values, thresholds = arrays["base"], arrays["values"], arrays["thresholds"]
            columns, sets, members = (_whole(arrays[name]) for name in ("columns", "sets", "members"))
            self._width = int(_whole(arrays["width"]).item())
            trees, classes = len(values), len(base)
        except (KeyError, TypeError, ValueError):
            raise RemoteError("invalid tree model: a tensor is missing or has the wrong shape") from None
        shapes = {each.shape for each in (values, thresholds, columns, sets)}
        if shapes != {(trees, _SIZE)} or members.shape[1:] != (2,) or base.shape != (classes,) or classes < 2:
            raise RemoteError("invalid tree model: the tensors' shapes are inconsistent")
        count, codes = members.max(axis=0, initial=0) + np.array([1, 2])
        if columns.max(initial=0) >= 2 * self._width or sets.max(initial=0) >= count or count * codes > _MOST_CELLS:
            raise RemoteError("invalid tree model: a column or category is out of range")
        if not (np.isfinite(base).all() and np.isfinite(values).all()):
            raise RemoteError("invalid tree model: an output value is not finite")
        # Marks the codes outside each category set. Set 0 means no set; the last code stands for all unlisted codes.
        others = np.ones((count, codes), np.bool_)
        others[0] = False
        others[tuple(members.T)] = False
        self._last_code = int(codes) - 1
        self._has_sets = count > 1
        self._base = nn.Buffer(torch.tensor(base))
        self._columns = nn.Buffer(torch.from_numpy(columns.ravel()))
        self._thresholds = nn.Buffer(torch.tensor(thresholds.ravel()))
        self._sets = nn.Buffer(torch.from_numpy(sets.ravel() * codes).int())
        self._others = nn.Buffer(torch.from_numpy(others.ravel()))
        self._values = nn.Buffer(torch.tensor(values.ravel()))
        # 32-bit integers wherever PyTorch accepts them: twice as fast.
        self._starts = nn.Buffer(torch.arange(trees, dtype=torch.int32) * _SIZE)
        # In binary classification, all trees contribute to the second class's logit.
        of_class = torch.ones(trees, dtype=torch.int64) if classes == 2 else torch.arange(trees) % classes
        self._classes = nn.Buffer(functional.one_hot(of_class, classes).float())

    def forward(self, rows: Tensor) -> Tensor:
        if rows.shape[1] != self._width:
            raise ValueError(f"the trees expect {self._width} features, got {rows.shape[1]}")
        rows = torch.where(rows.abs() <= _ZERO, 0.0, rows)
        # Duplicate the columns: missing values go right in the first copy (+inf) and left in the second (-inf).
        rows = torch.cat([rows.nan_to_num(torch.inf), rows.nan_to_num(-torch.inf)], dim=1)
        logits = self._base.expand(rows.shape[0], -1)  # len() would fix the number of rows in an exported program
        parts = zip(torch.split(self._starts, _AT_ONCE), torch.split(self._classes, _AT_ONCE), strict=True)
        for starts, classes in parts:
            place = torch.ones_like(starts).expand(rows.shape[0], -1)
            for _ in range(DEPTH):
                node = starts + place
                value = rows.gather(1, _at(self._columns, node))
                goes_right = value > _at(self._thresholds, node)
                if self._has_sets:
                    code = value.clamp(0, self._last_code).int()
                    goes_right |= _at(self._others, _at(self._sets, node) + code)
                place = 2 * place + goes_right
            logits = logits + _at(self._values, starts + place - _SIZE) @ classes
        return logits


def _at(numbers: Tensor, places: Tensor) -> Tensor:
    """Return ``values[indices]``, several times faster than indexing."""
    return numbers.index_select(0, places.flatten()).view_as(places)


def _whole(array: Array) -> NDArray[np.int64]:
    """Convert an array to integers. Raises RemoteError unless all values are integers in [0, 2**24)."""
    if not (np.isfinite(array) & (array >= 0) & (array < 2**24) & (array % 1 == 0)).all():
        raise RemoteError("invalid tree model: an index is not a valid integer")
    return array.astype(np.int64)
