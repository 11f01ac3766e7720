"""Writes a model's finished trees in LightGBM's text format."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.binning import bin_codes
from appliance.aggregation.trees.forest import LEAVES, Floats, Forest
from appliance.protocol.tree_settings import Directions

# The bits of LightGBM's ``decision_type``.
_CATEGORICAL = 1
_MISSING_GOES_LEFT = 2
_NAN_IS_MISSING = 8

_INFINITY = 1e300
_NO_PANDAS_CATEGORIES = "pandas_categorical:[]"
"""Makes LightGBM reject a data frame with category columns, whose own codes it would otherwise take for the model's.

Listing the values here would not do. LightGBM turns every other value into NaN, so it can't tell a missing value from
an unlisted one or from another spelling, and it can't hash.
"""
_UNSAFE_CHARACTER = re.compile(r"[^\w.%/()+-]")


def to_lightgbm(forest: Forest, names: Sequence[str], directions: Directions) -> bytes:
    """Return a model file, with one LightGBM tree for each tree and logit. A regression predicts only its mean."""
    if forest.classes:
        outputs = forest.outputs
        shift = 0.0
        scale = 1.0
    else:
        outputs = 1
        shift, scale = forest.target_scale

    values = scale * forest.values[..., :outputs].astype(np.float64)
    base = scale * forest.base[:outputs].astype(np.float64) + shift
    values[0] += base  # the leaves of the first tree carry the base

    objective = _objective(forest)
    lines = [
        "tree",
        "version=v4",
        f"num_class={outputs}",
        f"num_tree_per_iteration={outputs}",
        "label_index=0",
        f"max_feature_idx={forest.features - 1}",
        f"objective={objective}",
        _line("feature_names", _plain_names(names)),
        _line("feature_infos", _feature_ranges(forest)),
    ]
    objective_name = objective.split()[0]
    parameters = [f"[objective: {objective_name}]"]
    if directions:
        signs = [str(directions.get(feature, 0)) for feature in range(forest.features)]
        lines.append(_line("monotone_constraints", signs))
        parameters.append(f"[monotone_constraints: {','.join(signs)}]")
    lines.append("")

    goes_right = forest.goes_right()
    for index in range(forest.finished_trees):
        tree = _Tree(forest, index, goes_right[index])
        for output in range(outputs):
            number = index * outputs + output
            tree_lines = tree.lines(values[index, :, output])
            lines += [f"Tree={number}", *tree_lines, "", ""]

    lines += ["end of trees", "", "parameters:", *parameters, "end of parameters", ""]
    lines += [_NO_PANDAS_CATEGORIES, ""]
    return "\n".join(lines).encode()


def _objective(forest: Forest) -> str:
    if forest.classes == 0:
        return "regression"
    if forest.classes == 2:
        return "binary sigmoid:1"
    return f"multiclass num_class:{forest.outputs}"


def _feature_ranges(forest: Forest) -> list[str]:
    """Return the interval of each numeric feature, followed by the codes of each categorical feature."""
    ranges = ["[-inf:inf]"] * forest.numeric_features
    for count in forest.code_counts:
        codes = map(str, range(count))
        ranges.append(":".join(codes))
    return ranges


def _plain_names(names: Sequence[str]) -> list[str]:
    """Return names that LightGBM accepts: without spaces or JSON syntax, and all different."""
    plain_names = []
    taken: set[str] = set()
    for name in names:
        plain = _UNSAFE_CHARACTER.sub("_", name) or "_"
        while plain in taken:
            plain += "_"
        taken.add(plain)
        plain_names.append(plain)
    return plain_names


def _line(key: str, values: Iterable[object]) -> str:
    text = " ".join(map(str, values))
    return f"{key}={text}"


class _Tree:
    """One tree's structure. LightGBM numbers its splits from 0, and its leaves from -1 downwards."""

    def __init__(self, forest: Forest, tree: int, goes_right: NDArray[np.uint8]) -> None:
        self._forest = forest
        self._tree = tree
        self._goes_right = goes_right
        self._fields: defaultdict[str, list[float]] = defaultdict(list, cat_boundaries=[0])
        self._leaves: list[int] = []
        self._subtrees: list[slice] = []
        self._add_subtree(node=1, leaves=LEAVES)

        self._rows = forest.leaf_rows[tree].astype(np.int64)
        leaf_rows = self._rows[self._leaves].tolist()
        subtree_rows = [self._rows[subtree].sum() for subtree in self._subtrees]
        self._fields["leaf_count"] = leaf_rows
        self._fields["leaf_weight"] = leaf_rows
        self._fields["internal_count"] = subtree_rows
        self._fields["internal_weight"] = subtree_rows

        categorical_splits = len(self._fields["cat_boundaries"]) - 1
        self._lines = [f"num_leaves={len(self._leaves)}", f"num_cat={categorical_splits}"]
        self._lines += [_line(key, values) for key, values in self._fields.items()]

    def lines(self, values: Floats) -> list[str]:
        """Return the tree's lines for one output, given that output's value in each leaf."""
        means = []
        for subtree in self._subtrees:
            rows = self._rows[subtree]
            weighted_sum = values[subtree] @ rows
            means.append(weighted_sum / max(1, rows.sum()))
        return [*self._lines, _line("leaf_value", values[self._leaves]), _line("internal_value", means), "shrinkage=1"]

    def _add_subtree(self, node: int, leaves: int) -> int:
        """Add the subtree below ``node``, which has this many leaves, and return LightGBM's number for its root."""
        first_leaf = node * leaves - LEAVES
        if leaves == 1:
            self._leaves.append(first_leaf)
            return -len(self._leaves)

        feature = int(self._forest.columns[self._tree, node])
        if feature < 0:  # without a split, all rows go left
            return self._add_subtree(2 * node, leaves // 2)

        index = len(self._subtrees)
        self._subtrees.append(slice(first_leaf, first_leaf + leaves))
        gain = float(self._forest.gains[self._tree, node])
        left, right = 2 * node, 2 * node + 1
        if feature < self._forest.numeric_features:
            threshold, decision_type = self._numeric_decision(feature, self._goes_right[node])
        else:
            # LightGBM lists the codes that go left. Converters nest a condition for each, so list the shorter side.
            is_listed = self._goes_right[node][bin_codes(self._forest, feature)] == 0
            if is_listed.mean() > 0.5:
                is_listed = ~is_listed
                left, right = right, left
            threshold = self._add_bitset(is_listed)
            decision_type = _CATEGORICAL

        fields = self._fields
        fields["split_feature"].append(feature)
        fields["split_gain"].append(gain)
        fields["threshold"].append(threshold)
        fields["decision_type"].append(decision_type)

        # Reserve this split's entries before its children append their own.
        fields["left_child"].append(0)
        fields["right_child"].append(0)
        fields["left_child"][index] = self._add_subtree(left, leaves // 2)
        fields["right_child"][index] = self._add_subtree(right, leaves // 2)
        return index

    def _numeric_decision(self, feature: int, goes_right: NDArray[np.uint8]) -> tuple[float, int]:
        """Return a split's ``threshold`` and ``decision_type``."""
        forest = self._forest
        edges = forest.bins[feature, : forest.bin_counts[feature] - 2]
        # Halfway to the next float32, so that a float64 input goes the way of its rounded value.
        above = np.nextafter(edges, np.finfo(np.float32).max)
        midpoints = (edges.astype(np.float64) + above) / 2
        # Converters round a threshold to float32. Just below the midpoint, that gives the edge and not the next value.
        below_midpoints = np.nextafter(midpoints, -np.inf)
        thresholds = [-_INFINITY, *below_midpoints.tolist(), _INFINITY]
        bin_goes_left = goes_right[1 : len(thresholds)] == 0
        left_bins = int(bin_goes_left.sum())

        decision_type = _NAN_IS_MISSING
        if not goes_right[0]:  # bin 0 holds the missing values
            decision_type |= _MISSING_GOES_LEFT
        return thresholds[left_bins], decision_type

    def _add_bitset(self, bits: NDArray[np.bool_]) -> int:
        """Append a bitset to ``cat_threshold`` as 32-bit words, and return its index, which is the ``threshold``."""
        if not bits.any():  # converters can't read an empty list, so list a code that no row has
            bits = np.append(bits, True)

        packed = np.packbits(bits, bitorder="little")
        padding = -len(packed) % 4
        words = np.pad(packed, (0, padding)).view("<u4")

        fields = self._fields
        index = len(fields["cat_boundaries"]) - 1
        fields["cat_threshold"] += words.tolist()
        fields["cat_boundaries"].append(len(fields["cat_threshold"]))
        return index
