"""The quality of the study that `study new --epsilon` writes, beside each site's own LightGBM without privacy.

DIRECTORY has a subdirectory for each further table, with site0.csv, test0.csv, site1.csv and so on.
`study new` reads only the largest site's table. The study runs unedited in a simulation, and is scored on test rows.
The runs differ only in their noise.
"""

import argparse
import json
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
from sklearn.metrics import roc_auc_score

from appliance.demo.fraud.scenario import write_datasets
from appliance.protocol.settings import Data
from appliance.simulation.simulation import Simulation
from appliance.tables.column_mapping import ColumnMapping
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.dataset import read_dataset
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.task import tabular
from bench import public_tables
from bench.arguments import at_least
from bench.tabular import fit_lightgbm, generate_study, loss, reference_options

LABELS = {"default": "default", "bank": "subscribed", "motor": "large_claim", "readmit": "readmitted"}
"""The tables in DIRECTORY."""
FIVE = ("credit", "default", "bank", "adult", "motor")
FRAUD_ROWS = 25_000
"""Of each bank, so that 20,000 train."""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--tables", nargs="+", default=[*FIVE, "fraud", "readmit", "churn"])
    parser.add_argument("--models", nargs="+", choices=["trees", "network"], default=["trees", "network"])
    parser.add_argument("--epsilon", nargs="+", default=["1", "3"])
    parser.add_argument("--runs", type=at_least(1), default=3)
    arguments = parser.parse_args()

    by_table = {}
    for name in arguments.tables:
        with tempfile.TemporaryDirectory() as folder, joblib.parallel_config(backend="sequential"):
            by_table[name] = measure(Consortium(name, arguments.directory, Path(folder)), arguments)
        means = {key: round(float(np.mean(values)), 3) for key, values in by_table[name].items()}
        print(name, means, file=sys.stderr)

    if by_table.keys() >= set(FIVE):
        by_table["five"] = summarize([by_table[name] for name in FIVE])
    report = {f"{name} {key}": values for name, figures in by_table.items() for key, values in figures.items()}
    print(json.dumps(report, indent=2))


def summarize(tables):
    """Return each run's total of the sites, and its mean of the other figures."""
    summary = {}
    for key in tables[0]:
        combine = np.sum if key.endswith("sites") else np.mean
        summary[key] = combine([figures[key] for figures in tables], axis=0).tolist()
    return summary


def write_table(name, directory, folder):
    """Return the label, and each site's file and test file."""
    if name in public_tables.TABLES:
        files, tests = public_tables.write(name, 0, folder)
        return public_tables.TABLES[name][1], files, tests

    if name == "fraud":
        banks = write_datasets(folder, seed=11)
        for bank in banks:
            pd.read_csv(bank.path).sample(FRAUD_ROWS, random_state=0).to_csv(bank.path, index=False)
        return "fraud", [bank.path for bank in banks], [bank.held_out for bank in banks]

    for file in (directory / name).glob("*.csv"):
        (folder / file.name).write_bytes(file.read_bytes())
    return LABELS[name], sorted(folder.glob("site*.csv")), sorted(folder.glob("test*.csv"))


class Consortium:
    """One table's sites, with their test labels and LightGBM's predictions for them."""

    def __init__(self, name, directory, folder):
        self.folder = folder
        self.label, self.files, self.test_files = write_table(name, directory, folder)
        self.sites = [Data("table", file) for file in self.files]

        reference = reference_options(self.generate("trees", "1").task.options, self.files)
        tests = [read_dataset(file, parse_options(reference), ColumnMapping()) for file in self.test_files]
        tasks = [tabular(site, reference, folder) for site in self.sites]
        pooled = fit_lightgbm(tasks)
        self.rows = sum(len(task.training) for task in tasks)
        self.labels = [test.labels for test in tests]
        self.pooled = [pooled(test.features) for test in tests]
        self.alone = [fit_lightgbm([task])(test.features) for task, test in zip(tasks, tests, strict=True)]

    def generate(self, model, epsilon):
        return generate_study(self.files[0], self.label, model, "--epsilon", epsilon, "--force")

    def train(self, study):
        """Return the best model's probabilities for each site's test rows."""
        with tempfile.TemporaryDirectory() as cache:
            simulation = Simulation(study, self.sites, Path(cache))
            list(simulation.run(study.rounds.last, study.aggregation))

        classes = len(study.task.options["classes"])
        out = self.folder / "out.csv"
        answers = []
        for file in self.test_files:
            predict(study.task.options, simulation.best_model, file, out)
            answers.append(pd.read_csv(out).iloc[:, -classes:].to_numpy())
        return answers

    def auroc(self, answers):
        """Return the mean AUROC of each class against the others."""
        probabilities = np.concatenate(answers)
        is_class = np.concatenate(self.labels)[:, None] == np.arange(probabilities.shape[1])
        return roc_auc_score(is_class, probabilities)

    def count_better_sites(self, answers):
        by_site = zip(self.labels, answers, self.alone, strict=True)
        return sum(int(loss(labels, ours) < loss(labels, alone)) for labels, ours, alone in by_site)

    def predicted_ratio(self, answers):
        """Return the predicted number of rows of the rarest class, divided by the true number."""
        counts = np.bincount(np.concatenate(self.labels))
        return np.concatenate(answers)[:, counts.argmin()].sum() / counts.min()


def measure(consortium, arguments):
    figures = defaultdict(list)
    figures["rows"] = [consortium.rows]
    figures["pooled"] = [consortium.auroc(consortium.pooled)]
    figures["alone"] = [consortium.auroc(consortium.alone)]
    for model in arguments.models:
        for epsilon in arguments.epsilon:
            study = consortium.generate(model, epsilon)
            case = f"{model} {epsilon}"
            for _ in range(arguments.runs):
                answers = consortium.train(study)
                averaged = [(ours + alone) / 2 for ours, alone in zip(answers, consortium.alone, strict=True)]
                figures[case].append(consortium.auroc(answers))
                figures[f"{case} ratio"].append(consortium.predicted_ratio(answers))
                figures[f"{case} sites"].append(consortium.count_better_sites(answers))
                figures[f"{case} averaged sites"].append(consortium.count_better_sites(averaged))
    return figures


if __name__ == "__main__":
    main()
