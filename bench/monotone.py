"""Boosted trees with and without monotone constraints, beside LightGBM on the pooled rows with the same constraints.

The default is the public table "credit", with a new split in each run. Another table needs a label with two classes.
"""

import argparse
import json
import shutil
import tempfile
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
import torch
from msgspec.structs import replace

from appliance.protocol.settings import Data
from appliance.simulation.simulation import Simulation
from appliance.tables.column_mapping import ColumnMapping
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.dataset import read_dataset
from appliance.trainer.tabular.task import tabular
from appliance.trainer.trees.model import load_model
from bench import public_tables
from bench.arguments import at_least
from bench.tabular import fit_lightgbm, generate_study, loss

CREDIT_CONSTRAINTS = {"Income": "increasing", "Assets": "increasing", "Amount": "decreasing", "Expenses": "decreasing"}
SWEPT_ROWS = 500


def main():
    """Run the benchmark and print the means over the runs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, help="a directory with site0.csv, test0.csv and so on for each site")
    parser.add_argument("--label", default="Status")
    parser.add_argument("--monotone", type=json.loads, default=CREDIT_CONSTRAINTS, help="trees.monotone, as JSON")
    parser.add_argument("--runs", type=at_least(1), default=3)
    arguments = parser.parse_args()

    results = []
    for seed in range(arguments.runs):
        with tempfile.TemporaryDirectory() as folder:
            if arguments.data:
                shutil.copytree(arguments.data, folder, dirs_exist_ok=True)
            else:
                public_tables.write("credit", seed, Path(folder))
            results += measure(Path(folder), arguments.label, arguments.monotone)

    means = pd.DataFrame(results).groupby("model", sort=False).mean()
    print(json.dumps(means.round(5).to_dict("index"), indent=2))


def measure(folder, label, monotone):
    """Return each model's log loss, and the percentage of test rows for which it violates a constraint."""
    files = sorted(folder.glob("site*.csv"))
    test_file = folder / "pooled_test.csv"
    pd.concat(map(pd.read_csv, sorted(folder.glob("test*.csv")))).to_csv(test_file, index=False)

    free = generate_study(files[0], label, "trees")
    trees = free.task.options.get("trees", {}) | {"monotone": monotone}
    options = free.task.options | {"trees": trees}
    constrained = replace(free, task=replace(free.task, options=options))
    directions = constrained.monotone_directions

    sites = [Data("table", file) for file in files]
    tasks = [tabular(site, free.task.options, folder) for site in sites]
    test = read_dataset(test_file, parse_options(options), ColumnMapping(sites[0]))
    signs = [directions.get(feature, 0) for feature in range(test.features.shape[1])]
    models = {
        "trees": fit_study(free, sites),
        "trees, constrained": fit_study(constrained, sites),
        "pooled LightGBM": fit_lightgbm(tasks),
        "pooled LightGBM, constrained": fit_lightgbm(tasks, monotone_constraints=signs),
    }

    results = []
    for name, predict in models.items():
        violating = find_violating_rows(predict, test.features, directions)
        log_loss = loss(test.labels, predict(test.features))
        results.append({"model": name, "log loss": log_loss, "violating rows": 100 * violating.mean()})
    return results


def fit_study(study, sites):
    """Return a function from rows to the class probabilities of the study's best model."""
    with joblib.parallel_config(backend="sequential"):
        simulation = Simulation(study, sites, sites[0].path.parent)
        list(simulation.run(study.rounds.last, study.aggregation))
    model = load_model(parse_options(study.task.options), simulation.best_model)
    return lambda rows: model(torch.from_numpy(rows)).double().softmax(dim=1).numpy()


def find_violating_rows(predict, rows, directions):
    """Raise each constrained feature through its percentiles, and return a mask of the rows that move the wrong way."""
    swept = rows[:: max(1, len(rows) // SWEPT_ROWS)]
    is_violating = np.zeros(len(swept), np.bool_)
    for feature, sign in directions.items():
        values = np.unique(np.nanpercentile(rows[:, feature], range(101)))
        sweeps = np.repeat(swept, len(values), axis=0)
        sweeps[:, feature] = np.tile(values, len(swept))
        probabilities = predict(sweeps)[:, 1].reshape(len(swept), -1)
        is_violating |= (sign * np.diff(probabilities) < 0).any(axis=1)
    return is_violating


if __name__ == "__main__":
    main()
