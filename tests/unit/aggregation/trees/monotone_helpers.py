"""What ``test_monotone.py`` shares with other tests."""

import dataclasses
import hashlib

import numpy as np

from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.trees.forest import Forest, parse_forest
from appliance.aggregation.trees.growth import grow
from appliance.aggregation.trees.queries import round_query
from appliance.protocol.tree_settings import TreeSettings

NUMBERS = ["up", "free", "down"]
MONOTONE = {"up": "increasing", "down": "decreasing"}
DIRECTIONS = {0: 1, 2: -1}
CODE_COUNTS = [5, 40]


def step(forest, directions, seed=0, scale=1.0):
    """Run a round with arbitrary sums, and read the stored result."""
    random = hashlib.shake_128(b"%d %d" % (seed, len(forest.columns))).digest(2 * round_query(forest).size)
    totals = (np.frombuffer(random, "<u2") / 999 - 20) * scale
    return parse_forest(serialize_arrays(grow(forest, totals, 5000, TreeSettings(), directions).to_arrays()))


def grown(classes, directions=DIRECTIONS, seed=0, rounds=10):
    forest = Forest.empty(len(NUMBERS), CODE_COUNTS, classes)
    forest = dataclasses.replace(forest, pooled=forest.pooled + np.float32([[5000], [0], [1.5], [0.7]]))
    for _ in range(rounds):
        forest = step(forest, directions, seed)
    return forest
