"""Writes a model's finished trees in LightGBM's text format."""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.binning import bin_codes
from appliance.aggregation.trees.forest import LEAVES, Floats, Forest

_CATEGORICAL, _MISSING_GOES_LEFT, _NAN_IS_MISSING = 1, 2, 8
"""The bits of LightGBM's ``decision_type``."""
_INFINITY = 1e300


def to_lightgbm(forest: Forest, names: Sequence[str]) -> bytes:
    """Return a model file. Each tree becomes one for each class; a regression gives only its mean."""
    outputs = forest.outputs if forest.classes else 1
    shift, scale = (0.0, 1.0) if forest.classes else forest.target_scale
    values = scale * forest.values[..., :outputs].astype(np.float64)
    values[0] += scale * forest.base[:outputs].astype(np.float64) + shift
    objective = {0: "regression", 2: "binary sigmoid:1"}.get(forest.classes, f"multiclass num_class:{outputs}")
    ranges = ["[-inf:inf]"] * forest.numbers + [":".join(map(str, range(count))) for count in forest.code_counts]
    lines = ["tree", "version=v4", f"num_class={outputs}", f"num_tree_per_iteration={outputs}", "label_index=0"]
    lines += [f"max_feature_idx={forest.features - 1}", f"objective={objective}"]
    lines += [_line("feature_names", _plain_names(names)), _line("feature_infos", ranges), ""]
    for index, goes_right in enumerate(forest.goes_right()[: forest.finished]):
        tree = _Tree(forest, index, goes_right)
        for output in range(outputs):
            lines += [f"Tree={index * outputs + output}", *tree.lines(values[index, :, output]), "", ""]
    return "\n".join(
        [*lines, "end of trees", "", "parameters:", f"[objective: {objective.split()[0]}]", "end of parameters", ""]
    ).encode()


def _plain_names(names: Sequence[str]) -> list[str]:
    """LightGBM allows no spaces and no JSON syntax in a name, and no name twice."""
    plain = [re.sub(r"[^\w.%/()+-]", "_", name) or "_" for name in names]
    unique: dict[str, None] = {}
    for name in plain:
        unique[next(each for count in itertools.count() if (each := name + "_" * count) not in unique)] = None
    return [*unique]


def _line(key: str, values: Iterable[object]) -> str:
    return f"{key}={' '.join(map(str, values))}"


class _Tree:
    """One tree's structure. LightGBM numbers its splits from 0, and its leaves from -1 downwards."""

    def __init__(self, forest: Forest, tree: int, goes_right: NDArray[np.uint8]) -> None:
        self._forest, self._tree, self._goes_right = forest, tree, goes_right
        self._fields: defaultdict[str, list[float]] = defaultdict(list, cat_boundaries=[0])
        self._leaves: list[int] = []
        self._subtrees: list[slice] = []
        self._add(1, LEAVES)
        self._rows = forest.leaf_rows[tree].astype(np.int64)
        counts = {
            "leaf": self._rows[self._leaves].tolist(),
            "internal": [self._rows[each].sum() for each in self._subtrees],
        }
        self._fields |= {f"{kind}_{key}": each for kind, each in counts.items() for key in ("count", "weight")}
        self._lines = [f"num_leaves={len(self._leaves)}", f"num_cat={len(self._fields['cat_boundaries']) - 1}"]
        self._lines += [_line(key, values) for key, values in self._fields.items()]

    def lines(self, values: Floats) -> list[str]:
        means = (values[each] @ self._rows[each] / max(1, self._rows[each].sum()) for each in self._subtrees)
        return [*self._lines, _line("leaf_value", values[self._leaves]), _line("internal_value", means), "shrinkage=1"]

    def _add(self, node: int, leaves: int) -> int:
        """Add the subtree that covers this many leaves, and return its number."""
        forest, fields, first = self._forest, self._fields, node * leaves - LEAVES
        if leaves == 1:
            self._leaves.append(first)
            return -len(self._leaves)
        if (feature := int(forest.columns[self._tree, node])) < 0:
            return self._add(2 * node, leaves // 2)
        index = len(self._subtrees)
        self._subtrees.append(slice(first, first + leaves))
        split = feature, float(forest.gains[self._tree, node]), *self._decision(feature, self._goes_right[node]), 0, 0
        keys = "split_feature", "split_gain", "threshold", "decision_type", "left_child", "right_child"
        for key, value in zip(keys, split, strict=True):
            fields[key].append(value)
        fields["left_child"][index] = self._add(2 * node, leaves // 2)
        fields["right_child"][index] = self._add(2 * node + 1, leaves // 2)
        return index

    def _decision(self, feature: int, goes_right: NDArray[np.uint8]) -> tuple[float, int]:
        forest, fields = self._forest, self._fields
        if feature >= forest.numbers:
            left = np.packbits(goes_right[bin_codes(forest, feature)] == 0, bitorder="little")
            fields["cat_threshold"] += np.pad(left, (0, -len(left) % 4)).view("<u4").tolist()
            fields["cat_boundaries"].append(len(fields["cat_threshold"]))
            return len(fields["cat_boundaries"]) - 2, _CATEGORICAL
        edges = forest.bins[feature, : forest.bin_counts[feature] - 2]
        # Halfway to the next float32, so that a float64 input goes the way of its rounded value.
        above = np.nextafter(edges, np.finfo(np.float32).max)
        thresholds = [-_INFINITY, *((edges.astype(np.float64) + above) / 2).tolist(), _INFINITY]
        left_bins = int((goes_right[1 : len(thresholds)] == 0).sum())
        return thresholds[left_bins], _NAN_IS_MISSING + (0 if goes_right[0] else _MISSING_GOES_LEFT)
