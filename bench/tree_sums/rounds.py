"""Alternates rounds with LightGBM's. The arguments are ``TABLE OPTIONS``. It imports only what 0.5 has too."""

import dataclasses
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

import lightgbm

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.trees.forest import MAX_BINS, TREES_PER_ROUND
from appliance.aggregation.trees.growth import grow
from appliance.protocol.settings import Data
from appliance.protocol.tree_settings import MAX_DEPTH, TreeSettings
from appliance.trainer.tabular.task import parse_options, tabular
from appliance.trainer.trees.model import TreeModel
from appliance.trainer.trees.site_sums import SiteSums
from appliance.trainer.trees.trainer import TreeNetwork

WARM_UP = 10
"""From this round on, trees of every depth are growing."""
ROUNDS = 5
LIGHTGBM_SETTINGS = {
    "objective": "binary",
    "max_depth": MAX_DEPTH,
    "num_leaves": 2**MAX_DEPTH,
    "max_bin": MAX_BINS - 1,
    "feature_fraction": 0.4,
    "num_threads": 1,
    "verbosity": -1,
}


def measure(table: Path, settings: dict[str, object]) -> dict[str, float]:
    """Return the median seconds of a round, and the ratio of both medians."""
    options = parse_options(settings)
    with tempfile.TemporaryDirectory() as cache:
        task = tabular(Data("table", table), settings, Path(cache))
    pooled = ColumnSums.from_table(task.table).pooled_statistics()
    forest = dataclasses.replace(TreeNetwork(options).empty, pooled=pooled)
    site = SiteSums(task, options)

    rows = lightgbm.Dataset(task.training.features.numpy(), task.training.targets.numpy(), params=LIGHTGBM_SETTINGS)
    booster = lightgbm.Booster(LIGHTGBM_SETTINGS, rows)

    sums_times = []
    lightgbm_times = []
    for _ in range(WARM_UP + ROUNDS):
        model = TreeModel(forest, options)
        start = time.process_time()
        sums, _ = site.compute(model, lambda: None)
        sums_times.append(time.process_time() - start)
        forest = grow(forest, sums, len(task.training), TreeSettings(), {})

        start = time.process_time()
        for _ in range(TREES_PER_ROUND):
            booster.update()
        lightgbm_times.append(time.process_time() - start)

    sums_s = statistics.median(sums_times[WARM_UP:])
    lightgbm_s = statistics.median(lightgbm_times[WARM_UP:])
    return {"sums_s": sums_s, "lightgbm_s": lightgbm_s, "ratio": sums_s / lightgbm_s}


if __name__ == "__main__":
    print(json.dumps(measure(Path(sys.argv[1]), json.loads(sys.argv[2]))))
