"""FLamby's Fed-Heart-Disease in ``p2pfl-node simulate``, with FLamby's split, model and hyperparameters.

The benchmark is by Ogier du Terrail et al., "FLamby: Datasets and Benchmarks for Cross-Silo Federated Learning in
Realistic Healthcare Settings", NeurIPS 2022. The data is the UCI heart disease data by Janosi, Steinbrunn, Pfisterer
and Detrano, 1989, CC BY 4.0. It prints each seed's test accuracy as JSON, as the unweighted mean of the hospitals.
"""

import argparse
import json
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd
import torch
from sklearn.model_selection import train_test_split

from bench.scripts import commands, datasets
from bench.scripts.programs.heart_disease import ROUNDS, SEEDS

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
NUMBERS = ["age", "sex", "trestbps", "chol", "fbs", "thalach", "exang", "oldpeak"]
CATEGORIES = {"cp": (2, 3, 4), "restecg": (1, 2)}
"""The values that get an indicator column, which are all but the first."""
COLUMNS = "age sex cp trestbps chol fbs restecg thalach exang oldpeak slope ca thal num".split()  # noqa: SIM905 - shorter
TRAIN_SHARE = 0.66
SPLIT_SEED = 43

LEARNING_RATES = {"mean": 0.001, "fedyogi": 0.003162}
AGGREGATION_KEYS = {
    "mean": "",
    "fedyogi": 'strategy = "fedyogi"\nserver_learning_rate = 0.01\nsecond_momentum = 0.999\ntau = 1e-8\n',
}


def read_hospital(file: Path) -> datasets.Samples:
    """Return a hospital's complete rows, standardized with its training rows. The test rows are ``validation``."""
    table = pd.read_csv(file, names=COLUMNS, na_values="?")
    table = table[[*NUMBERS, *CATEGORIES, "num"]].dropna()
    indicators = [table[name] == value for name, values in CATEGORIES.items() for value in values]
    features = torch.tensor(np.column_stack([table[NUMBERS], *indicators]), dtype=torch.float32)
    labels = (table["num"] > 0).to_numpy()

    can_stratify = min(labels.sum(), (~labels).sum()) > 2
    train, test = train_test_split(
        np.arange(len(labels)),
        train_size=TRAIN_SHARE,
        test_size=1 - TRAIN_SHARE,
        random_state=SPLIT_SEED,
        stratify=labels if can_stratify else None,
    )

    features = (features - features[train].mean(0)) / (features[train].std(0) + 1e-9)
    targets = torch.tensor(labels, dtype=torch.float32)
    return {"train": (features[train], targets[train]), "validation": (features[test], targets[test])}


def measure(strategy: str, sites: Sequence[Path]) -> list[float]:
    """Return the last global model's accuracy with each seed, in the study that ``study new`` writes."""
    directory = sites[0].parent
    script = commands.PROGRAMS / "heart_disease.py"
    arguments = ["--", f"--lr={LEARNING_RATES[strategy]}"]
    commands.run([*commands.NODE, "study", "new", strategy, script, f"--rounds={ROUNDS}", *arguments], directory)

    file = directory / f"{strategy}.toml"
    file.write_text(file.read_text().replace("[aggregation]\n", f"[aggregation]\n{AGGREGATION_KEYS[strategy]}"))
    results = commands.simulate(file, sites, options=[])
    return [statistics.fmean(site["global"][f"accuracy {seed}"] for site in results) for seed in range(SEEDS)]


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.scripts.flamby", description=__doc__)
    parser.add_argument("data", type=Path, help="a directory that contains heart/processed.HOSPITAL.data")
    arguments = parser.parse_args()
    files = {name: arguments.data / f"heart/processed.{name}.data" for name in HOSPITALS}
    for file in files.values():
        if not file.is_file():
            parser.error(f"{file} is missing; see bench/README.md")

    with tempfile.TemporaryDirectory() as directory:
        sites = [datasets.write(read_hospital(file), Path(directory, name)) for name, file in files.items()]
        print(json.dumps({strategy: measure(strategy, sites) for strategy in LEARNING_RATES}))


if __name__ == "__main__":
    main()
