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
    shape = (len(roots), _NUM_LEAVES)
    columns = np.zeros(shape, np.float32)
    thresholds = np.zeros(shape, np.float32)
    sets = np.zeros(shape, np.float32)
    values = np.zeros(shape, np.float32)
    set_ids: dict[str, int] = {}  # from 1, by LightGBM's notation for a category set, such as "2||5"

    for tree, root in enumerate(roots):
        stack = [(root, 1, _NUM_LEAVES)]
        while stack:
            node, position, leaves = stack.pop()
            if "leaf_value" in node:  # fill the whole subtree with the leaf's value
                first_leaf = position * leaves - _NUM_LEAVES
                values[tree, first_leaf : first_leaf + leaves] = node["leaf_value"]
                continue

            columns[tree, position] = node["split_feature"]
            is_categorical = node["decision_type"] == "=="
            if is_categorical:
                category_set = node["threshold"]
                if category_set not in set_ids:
                    set_ids[category_set] = len(set_ids) + 1
                sets[tree, position] = set_ids[category_set]
                thresholds[tree, position] = np.inf
            else:
                thresholds[tree, position] = _round_down(node["threshold"])
                if _missing_goes_left(node):
                    columns[tree, position] += width  # the column's second copy in ``_Forest.forward``

            stack.append((node["left_child"], 2 * position, leaves // 2))
            stack.append((node["right_child"], 2 * position + 1, leaves // 2))

    members = []
    for category_set, set_id in set_ids.items():
        members += [[set_id, int(code)] for code in category_set.split("||")]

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


def _missing_goes_left(node: Mapping[str, Any]) -> bool:
    """Return whether a numeric split of LightGBM sends a missing value to the left child."""
    if node["missing_type"] == "NaN":
        return bool(node["default_left"])
    # If training saw no missing value, LightGBM treats a missing value as 0.
    return bool(node["threshold"] >= 0)


def _round_down(threshold: float) -> np.float32:
    """Return the largest float32 that does not exceed the threshold, which splits float32 values identically."""
    with np.errstate(over="ignore"):
        rounded = np.float32(threshold)
    if float(rounded) > threshold:
        rounded = np.nextafter(rounded, np.float32(-np.inf))
    return rounded


def load_trees(content: bytes) -> nn.Module:
    """Deserialize trees into a module that maps a feature matrix to one logit per class.

    Raises:
        RemoteError: the bytes are corrupt or inconsistent.
    """
    arrays = parse(content, read_layout(content))
    return _Forest(arrays)


class _Forest(nn.Module):
    """Evaluates the trees that ``serialize_trees`` stored. The constructor raises RemoteError if they are invalid."""

    def __init__(self, arrays: Mapping[str, Array]) -> None:
        super().__init__()
        try:
            base = arrays["base"]
            values = arrays["values"]
            thresholds = arrays["thresholds"]
            columns = _to_indices(arrays["columns"])
            sets = _to_indices(arrays["sets"])
            members = _to_indices(arrays["members"])
            self._width = int(_to_indices(arrays["width"]).item())
            trees = len(values)
            classes = len(base)
        except (KeyError, TypeError, ValueError):
            raise RemoteError("invalid tree model: a tensor is missing or has the wrong shape") from None

        has_whole_trees = all(array.shape == (trees, _NUM_LEAVES) for array in (values, thresholds, columns, sets))
        has_member_pairs = members.shape[1:] == (2,)
        has_base_logits = base.shape == (classes,) and classes >= 2
        if not (has_whole_trees and has_member_pairs and has_base_logits):
            raise RemoteError("invalid tree model: the tensors' shapes are inconsistent")

        # Set 0 means no set, and one further code stands for all unlisted codes.
        member_sets, member_codes = members.T
        num_sets = member_sets.max(initial=0) + 1
        num_codes = member_codes.max(initial=0) + 2
        has_unknown_column = columns.max(initial=0) >= 2 * self._width
        has_unknown_set = sets.max(initial=0) >= num_sets
        if has_unknown_column or has_unknown_set or num_sets * num_codes > _MAX_LOOKUP_CELLS:
            raise RemoteError("invalid tree model: a column or category is out of range")
        if not (np.isfinite(base).all() and np.isfinite(values).all()):
            raise RemoteError("invalid tree model: an output value is not finite")

        # Marks the codes outside each category set.
        excluded = np.ones((num_sets, num_codes), np.bool_)
        excluded[0] = False
        excluded[member_sets, member_codes] = False
        set_offsets = sets.ravel() * num_codes
        self._last_code = int(num_codes) - 1
        self._has_sets = num_sets > 1

        self._base = nn.Buffer(torch.tensor(base))
        self._columns = nn.Buffer(torch.from_numpy(columns.ravel()))
        self._thresholds = nn.Buffer(torch.tensor(thresholds.ravel()))
        self._sets = nn.Buffer(torch.from_numpy(set_offsets).int())
        self._others = nn.Buffer(torch.from_numpy(excluded.ravel()))
        self._values = nn.Buffer(torch.tensor(values.ravel()))
        # 32-bit integers wherever PyTorch accepts them: twice as fast.
        self._starts = nn.Buffer(torch.arange(trees, dtype=torch.int32) * _NUM_LEAVES)

        if classes == 2:  # all trees contribute to the second class's logit
            tree_classes = torch.ones(trees, dtype=torch.int64)
        else:
            tree_classes = torch.arange(trees) % classes
        self._classes = nn.Buffer(functional.one_hot(tree_classes, classes).float())

    def forward(self, rows: Tensor) -> Tensor:
        """Return the logits [rows, classes] for a feature matrix."""
        if rows.shape[1] != self._width:
            raise ValueError(f"the trees expect {self._width} features, got {rows.shape[1]}")

        rows = torch.where(rows.abs() <= _ZERO_THRESHOLD, 0.0, rows)
        # Duplicate the columns: missing values go right in the first copy (+inf) and left in the second (-inf).
        rows = torch.cat([rows.nan_to_num(torch.inf), rows.nan_to_num(-torch.inf)], dim=1)

        logits = self._base.expand(rows.shape[0], -1)  # len() would fix the number of rows in an exported program
        start_chunks = torch.split(self._starts, _TREES_PER_CHUNK)
        class_chunks = torch.split(self._classes, _TREES_PER_CHUNK)
        for starts, classes in zip(start_chunks, class_chunks, strict=True):
            leaves = self._find_leaves(rows, starts)
            logits = logits + gather(self._values, leaves) @ classes
        return logits

    def _find_leaves(self, rows: Tensor, starts: Tensor) -> Tensor:
        """Return each row's leaf in the trees at the offsets ``starts``, as indices [rows, trees] into ``_values``."""
        position = torch.ones_like(starts).expand(rows.shape[0], -1)
        for _ in range(MAX_DEPTH):
            node = starts + position
            value = rows.gather(dim=1, index=gather(self._columns, node))
            goes_right = value > gather(self._thresholds, node)
            if self._has_sets:
                code = value.clamp(0, self._last_code).int()
                lookup_index = gather(self._sets, node) + code
                goes_right |= gather(self._others, lookup_index)
            position = 2 * position + goes_right  # the left child is 2N, and the right child 2N + 1

        leaves: Tensor = starts + position - _NUM_LEAVES
        return leaves


def gather(values: Tensor, indices: Tensor) -> Tensor:
    """Return ``values[indices]``, several times faster than indexing."""
    return values.index_select(0, indices.flatten()).view_as(indices)


def _to_indices(array: Array) -> NDArray[np.int64]:
    """Convert an array to integers. Raises RemoteError unless all values are integers in [0, 2**24)."""
    is_in_range = np.isfinite(array) & (array >= 0) & (array < 2**24)
    is_whole = array % 1 == 0
    if not (is_in_range & is_whole).all():
        raise RemoteError("invalid tree model: an index is not a valid integer")
    return array.astype(np.int64)
