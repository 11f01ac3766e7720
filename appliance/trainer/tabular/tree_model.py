"""Serialization of boosted trees as safetensors, and inference that needs only PyTorch."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from appliance.aggregation.serialization import Array, parse, read_layout, serialize_arrays
from appliance.common.errors import RemoteError

MAX_DEPTH = 6
"""The maximum tree depth. Trees are stored as implicit perfect binary trees: node 1 is the root, and node N has the
children 2N and 2N + 1, so there are no pointers to validate."""

_NUM_LEAVES = 2**MAX_DEPTH
_ZERO_THRESHOLD = 1e-35
"""LightGBM treats values up to this magnitude as 0."""
_MAX_LOOKUP_CELLS = 2**28
"""Size limit of the lookup table for categorical splits, which has one byte per category set and category code. 3,000
trees with 4,096 codes need less."""
_TREES_PER_CHUNK = 64
"""The number of trees evaluated together. Larger chunks need more memory and are slower."""


def serialize_trees(model: Mapping[str, Any], base: NDArray[np.float64], width: int) -> bytes:
    """Serialize the result of ``lightgbm.Booster.dump_model`` as safetensors bytes.

    Args:
        base: the initial logits, to which the trees' outputs are added.
        width: the number of input features.
    """
    roots = [tree["tree_structure"] for tree in model["tree_info"]]
    columns, thresholds, sets, values = np.zeros((4, len(roots), _NUM_LEAVES), np.float32)
    codes: dict[str, int] = {}
    for tree, root in enumerate(roots):
        stack = [(root, 1, _NUM_LEAVES)]
        while stack:
            node, position, leaves = stack.pop()
            if "leaf_value" in node:  # fill the whole subtree with the leaf's value
                first = position * leaves - _NUM_LEAVES
                values[tree, first : first + leaves] = node["leaf_value"]
                continue
            columns[tree, position] = node["split_feature"]
            if node["decision_type"] == "==":
                thresholds[tree, position] = np.inf
                sets[tree, position] = codes.setdefault(node["threshold"], len(codes) + 1)
            else:
                thresholds[tree, position] = _round_down(node["threshold"])
                # If training saw no missing value, LightGBM treats one as 0.
                if node["default_left"] if node["missing_type"] == "NaN" else node["threshold"] >= 0:
                    columns[tree, position] += width
            stack += [
                (node["left_child"], 2 * position, leaves // 2),
                (node["right_child"], 2 * position + 1, leaves // 2),
            ]
    members = [[set_id, int(code)] for text, set_id in codes.items() for code in text.split("||")]
    arrays = {
        "base": base.astype(np.float32),
        "columns": columns,
        "members": np.array(members, np.float32).reshape(-1, 2),
        "sets": sets,
        "thresholds": thresholds,
        "values": values,
        "width": np.array([width], np.float32),
    }
    return serialize_arrays(arrays)


def _round_down(threshold: float) -> np.float32:
    """Return the largest float32 that does not exceed the threshold, which splits float32 values identically."""
    with np.errstate(over="ignore"):
        rounded = np.float32(threshold)
    return rounded if float(rounded) <= threshold else np.nextafter(rounded, np.float32(-np.inf))


def load_trees(content: bytes) -> nn.Module:
    """Deserialize trees into a module that maps a feature matrix to one logit per class.

    Raises:
        RemoteError: the bytes are corrupt or inconsistent.
    """
    return _Forest(parse(content, read_layout(content)))


class _Forest(nn.Module):
    def __init__(self, arrays: Mapping[str, Array]) -> None:
        super().__init__()
        try:
            base, values, thresholds = arrays["base"], arrays["values"], arrays["thresholds"]
            columns, sets, members = (_to_indices(arrays[name]) for name in ("columns", "sets", "members"))
            self._width = int(_to_indices(arrays["width"]).item())
            trees, classes = len(values), len(base)
        except (KeyError, TypeError, ValueError):
            raise RemoteError("invalid tree model: a tensor is missing or has the wrong shape") from None
        shapes = {array.shape for array in (values, thresholds, columns, sets)}
        if shapes != {(trees, _NUM_LEAVES)} or members.shape[1:] != (2,) or base.shape != (classes,) or classes < 2:
            raise RemoteError("invalid tree model: the tensors' shapes are inconsistent")
        num_sets, codes = members.max(axis=0, initial=0) + np.array([1, 2])
        if (
            columns.max(initial=0) >= 2 * self._width
            or sets.max(initial=0) >= num_sets
            or num_sets * codes > _MAX_LOOKUP_CELLS
        ):
            raise RemoteError("invalid tree model: a column or category is out of range")
        if not (np.isfinite(base).all() and np.isfinite(values).all()):
            raise RemoteError("invalid tree model: an output value is not finite")
        # Marks the codes outside each category set. Set 0 means no set; the last code stands for all unlisted codes.
        excluded = np.ones((num_sets, codes), np.bool_)
        excluded[0] = False
        excluded[tuple(members.T)] = False
        self._last_code = int(codes) - 1
        self._has_sets = num_sets > 1
        self._base = nn.Buffer(torch.tensor(base))
        self._columns = nn.Buffer(torch.from_numpy(columns.ravel()))
        self._thresholds = nn.Buffer(torch.tensor(thresholds.ravel()))
        self._sets = nn.Buffer(torch.from_numpy(sets.ravel() * codes).int())
        self._others = nn.Buffer(torch.from_numpy(excluded.ravel()))
        self._values = nn.Buffer(torch.tensor(values.ravel()))
        # 32-bit integers wherever PyTorch accepts them: twice as fast.
        self._starts = nn.Buffer(torch.arange(trees, dtype=torch.int32) * _NUM_LEAVES)
        # In binary classification, all trees contribute to the second class's logit.
        tree_classes = torch.ones(trees, dtype=torch.int64) if classes == 2 else torch.arange(trees) % classes
        self._classes = nn.Buffer(functional.one_hot(tree_classes, classes).float())

    def forward(self, rows: Tensor) -> Tensor:
        if rows.shape[1] != self._width:
            raise ValueError(f"the trees expect {self._width} features, got {rows.shape[1]}")
        rows = torch.where(rows.abs() <= _ZERO_THRESHOLD, 0.0, rows)
        # Duplicate the columns: missing values go right in the first copy (+inf) and left in the second (-inf).
        rows = torch.cat([rows.nan_to_num(torch.inf), rows.nan_to_num(-torch.inf)], dim=1)
        logits = self._base.expand(rows.shape[0], -1)  # len() would fix the number of rows in an exported program
        chunks = zip(
            torch.split(self._starts, _TREES_PER_CHUNK), torch.split(self._classes, _TREES_PER_CHUNK), strict=True
        )
        for starts, classes in chunks:
            position = torch.ones_like(starts).expand(rows.shape[0], -1)
            for _ in range(MAX_DEPTH):
                node = starts + position
                value = rows.gather(1, gather(self._columns, node))
                goes_right = value > gather(self._thresholds, node)
                if self._has_sets:
                    code = value.clamp(0, self._last_code).int()
                    goes_right |= gather(self._others, gather(self._sets, node) + code)
                position = 2 * position + goes_right
            logits = logits + gather(self._values, starts + position - _NUM_LEAVES) @ classes
        return logits


def gather(values: Tensor, indices: Tensor) -> Tensor:
    """Return ``values[indices]``, several times faster than indexing."""
    return values.index_select(0, indices.flatten()).view_as(indices)


def _to_indices(array: Array) -> NDArray[np.int64]:
    """Convert an array to integers. Raises RemoteError unless all values are integers in [0, 2**24)."""
    if not (np.isfinite(array) & (array >= 0) & (array < 2**24) & (array % 1 == 0)).all():
        raise RemoteError("invalid tree model: an index is not a valid integer")
    return array.astype(np.int64)
