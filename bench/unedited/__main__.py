"""Runs the benchmark. Each table's figures and errors go to stderr, and the totals to stdout."""

import argparse
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import lightgbm
import numpy as np
import pandas as pd

import bench.unedited
from appliance.tables.value_matching import code_value, normalize_value
from bench.arguments import at_least
from bench.releases import Release, select_releases
from bench.tabular import loss
from bench.unedited.tables import select_tables, write_sites


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.unedited", description=bench.unedited.__doc__)
    parser.add_argument("--tables", type=at_least(1), default=40)
    parser.add_argument("--baseline", metavar="COMMIT", help="also measure this release")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the tables, studies and outputs here")
    arguments = parser.parse_args()

    tables = list(itertools.islice(select_tables(), arguments.tables))
    report = {}
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(arguments.keep or temporary).absolute()
        for name, release in select_releases(arguments.baseline).items():
            report[name] = measure(release, tables, root / name)
    print(json.dumps(report, indent=2))


def measure(release: Release, tables: list[str], root: Path) -> dict[str, float]:
    command = [release.python, "-m", "bench.unedited.commands"]
    for table in tables:
        (root / table).mkdir(parents=True)
        command += [table, write_sites(table, root / table)]
    environment = {**os.environ, "PYTHONPATH": release.python_path, "OMP_NUM_THREADS": "1"}
    subprocess.run(command, cwd=root, env=environment, check=True)

    figures = pd.DataFrame({table: score(root / table) for table in tables}).T
    print(root.name, figures.round(3).to_string(), sep="\n", file=sys.stderr)
    totals = figures.sum().to_dict()
    return {**totals, "tables": len(tables), "warnings": figures.warnings.mean(), "loss": figures.loss.median()}


def score(folder: Path) -> dict[str, float]:
    """Return whether each path has run, the number of warnings, and the excess loss."""
    figures = {"warnings": 0.0, "loss": np.nan}
    for path, (has_run, printed) in json.loads((folder / "outputs.json").read_text()).items():
        figures[path] = float(has_run)
        figures["warnings"] += len(re.findall(r"(?im)^\s*warning\b", printed))
        if not has_run:
            print(f"{folder.name}, {path}: {printed[-400:]}", file=sys.stderr)
    if figures["trees"]:
        figures["loss"] = excess_loss(folder)
    return figures


def excess_loss(folder: Path) -> float:
    """Return the test log loss of the trees, minus that of LightGBM on all rows and columns.

    A ratio would mean nothing where another column determines the label, so that both losses are near zero.
    """
    options = tomllib.loads((folder / "trees.toml").read_text())["task"]["options"]
    predicted = pd.read_csv(folder / "predicted.csv").iloc[:, -2:].to_numpy(float)
    files = [*sorted(folder.glob("site?.csv")), folder / "test.csv"]
    frame = pd.concat(map(pd.read_csv, files), ignore_index=True).dropna(subset=options["label"])

    positive = value_key(options["classes"][1])
    labels = (frame.pop(options["label"]).map(value_key) == positive).to_numpy(int)
    frame = frame.drop(columns=options.get("split", {}).get("group", []))
    frame = frame.astype(dict.fromkeys(frame.select_dtypes(exclude=["number", "bool"]), "category"))
    frame.columns = range(frame.shape[1])

    is_test = np.arange(len(frame)) >= len(frame) - len(predicted)
    validates = ~is_test & (np.random.default_rng(0).random(len(frame)) < 0.2)
    trains = ~is_test & ~validates
    settings = {"objective": "binary", "learning_rate": 0.07, "num_leaves": 7, "num_threads": 1, "verbosity": -1}
    training = lightgbm.Dataset(frame[trains], labels[trains])
    validation = training.create_valid(frame[validates], labels[validates])
    pooled = lightgbm.train(
        settings, training, 600, [validation], callbacks=[lightgbm.early_stopping(25, verbose=False)]
    )
    risks = pooled.predict(frame[is_test])
    pooled_loss = loss(labels[is_test], np.column_stack([1 - risks, risks]))
    return loss(labels[is_test], predicted) - pooled_loss


def value_key(value: object) -> object:
    return code_value(normalize_value(str(value)))


if __name__ == "__main__":
    main()
