"""The quality of the generated study on public tables, beside LightGBM on the pooled rows and at each site alone.

`study new` reads only the largest site's table. The study runs unedited in a simulation, which has a cluster's noise,
encoding, vote and early stopping. All models use the same training and validation rows, and are scored on test rows.
LightGBM gets all columns, whatever the study uses: the tables have no identifiers.
"""

import argparse
import contextlib
import json
import sys
import tempfile
import time
from pathlib import Path

import joblib
import lightgbm
import numpy as np
import pandas as pd
from click.testing import CliRunner

from appliance.cli.main import main as cli
from appliance.protocol.settings import Data
from appliance.simulation.simulation import Simulation
from appliance.study_setup.study_file import load_study
from appliance.tables.column_mapping import ColumnMapping
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.calibration import recalibrate
from appliance.trainer.tabular.dataset import read_dataset
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.task import tabular
from bench import public_tables
from bench.arguments import at_least

ALL_TABLES = public_tables.TABLES | public_tables.FURTHER


def main():
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tables", nargs="+", choices=ALL_TABLES, default=[*public_tables.TABLES])
    parser.add_argument(
        "--nine", dest="tables", action="store_const", const=[*public_tables.MAIN], help="only the first nine tables"
    )
    parser.add_argument(
        "--further",
        dest="tables",
        action="store_const",
        const=[*public_tables.FURTHER],
        help="only the tables that chose no setting",
    )
    parser.add_argument("--sites", type=at_least(3), help="this many sites of equal size, instead of five uneven ones")
    parser.add_argument("--model", choices=["trees", "network"], default="trees")
    parser.add_argument("--splits", type=at_least(1), default=3)
    arguments, report = parser.parse_args(), {}
    for name in arguments.tables:
        runs = []
        for seed in range(arguments.splits):
            with tempfile.TemporaryDirectory() as folder:
                runs.append(measure(name, seed, arguments.model, Path(folder), arguments.sites))
        means = {key: np.mean([run[key] for run in runs], axis=0) for key in runs[0]}
        sites = means.pop("sites")
        report[name] = {
            **{key: round(float(each), 2) for key, each in means.items()},
            "worse": int((sites > 0).sum()),
            "sites": len(sites),
        }
        print(name, report[name], file=sys.stderr)
    if report.keys() >= public_tables.MAIN.keys():
        nine = pd.DataFrame([report[name] for name in public_tables.MAIN])
        report["nine"] = nine[["global", "alone"]].mean().to_dict() | nine[["worse", "sites"]].sum().to_dict()
    if report.keys() >= public_tables.FURTHER.keys():
        further = pd.DataFrame([report[name] for name in public_tables.FURTHER])
        report["further"] = further[["global", "alone"]].median().to_dict()
        report["further"]["better"] = int((further["global"] < further["alone"]).sum())
    print(json.dumps(report, indent=2))


def generate_study(table, label, model, *options):
    """Return the study that `study new` writes for a table."""
    with contextlib.chdir(table.parent):
        done = CliRunner().invoke(
            cli, ["study", "new", "s", "--label", label, "--data", table.name, "--model", model, "-y", *options]
        )
    assert done.exit_code == 0, done.output
    return load_study(table.with_name("s.toml"))


def reference_options(drafted, files):
    """Return task options with the study's label and split, and with all columns, whose types pandas infers."""
    frame = pd.concat(map(pd.read_csv, files)).drop(columns=drafted["label"])
    numbers = []
    categories = {}
    for name, column in frame.items():
        values = column.dropna().astype(str)
        is_date = values.str.match(r"\d{4}-\d\d-\d\d").all()
        if column.dtype.kind in "if" or is_date:
            numbers.append(name)
        else:
            categories[name] = sorted(set(values))
    return {**drafted, "numbers": numbers, "categories": categories}


def measure(name, seed, model, folder, num_sites=None):
    """Return the losses in percent above pooled LightGBM, and each site's loss minus that of its own LightGBM."""
    shares = np.full(num_sites, 1 / num_sites) if num_sites else public_tables.SHARES
    files, test_files = public_tables.write(name, seed, folder, shares)
    study = generate_study(files[0], ALL_TABLES[name][1], model)
    options, sites = parse_options(study.task.options), [Data("table", file) for file in files]
    with joblib.parallel_config(backend="sequential"):
        start = time.process_time()
        simulation = Simulation(study, sites, folder)
        rounds = len([*simulation.run(study.rounds.last, study.aggregation)]) - 1
        cpu_s = time.process_time() - start
        best = recalibrate(simulation.best_model, simulation.evaluate(simulation.best_model))
    reference = reference_options(study.task.options, files)
    tests = [read_dataset(file, parse_options(reference), ColumnMapping(sites[0])) for file in test_files]
    answers = []
    for file in test_files:
        predict(study.task.options, best, file, folder / "out.csv")
        answers.append(pd.read_csv(folder / "out.csv").iloc[:, -(len(options.classes) or 3) :].to_numpy())
    tasks = [tabular(site, reference, folder) for site in sites]
    labels, everyone = [test.labels for test in tests], fit_lightgbm(tasks)
    ours = answers if options.classes else [each[:, 0] for each in answers]
    alone = [fit_lightgbm([task])(test.features) for task, test in zip(tasks, tests, strict=True)]
    all_labels = np.concatenate(labels)
    pooled = loss(all_labels, np.concatenate([everyone(test.features) for test in tests]))
    result = {
        "global": 100 * (loss(all_labels, np.concatenate(ours)) / pooled - 1),
        "alone": 100 * (loss(all_labels, np.concatenate(alone)) / pooled - 1),
        "sites": [loss(y, a) - loss(y, b) for y, a, b in zip(labels, ours, alone, strict=True)],
        "rounds": rounds,
        "cpu_s": cpu_s,
        "rollbacks": len(simulation.events.rollbacks),
        "unused columns": tests[0].features.shape[1] - len({*options.numbers, *options.categories}),
    }
    if not options.classes:
        _, low, high = np.concatenate(answers).T
        result["coverage"] = 100 * np.mean((low <= all_labels) & (all_labels <= high))
    return result


def loss(labels, predictions):
    """Return the log loss, or the RMSE."""
    if predictions.ndim == 1:
        return np.sqrt(np.mean((predictions - labels) ** 2))
    return -np.log(predictions[np.arange(len(labels)), labels].clip(1e-7)).mean()


def fit_lightgbm(tasks, **extra_settings):
    """Return a predictor with early stopping and the better of 7 and 31 leaves, both by the validation rows."""

    def rows(part):
        return [
            np.concatenate([getattr(getattr(task, part), key) for task in tasks]) for key in ("features", "targets")
        ]

    classes, categories = tasks[0].classes, [*range(tasks[0].num_numeric, tasks[0].training.features.shape[1])]
    settings = {"learning_rate": 0.07, "feature_fraction": 0.7, "verbosity": -1, "num_threads": 1}
    settings |= {
        "objective": {0: "l2", 2: "binary"}.get(classes, "multiclass"),
        "num_class": classes if classes > 2 else 1,
        **extra_settings,
    }
    training = lightgbm.Dataset(*rows("training"), categorical_feature=categories, params=settings)
    validation = lightgbm.Dataset(*rows("held_out"), reference=training)
    fits = [
        lightgbm.train(
            {**settings, "num_leaves": leaves},
            training,
            600,
            [validation],
            callbacks=[lightgbm.early_stopping(25, verbose=False)],
        )
        for leaves in (7, 31)
    ]
    best = min(fits, key=lambda fit: min(fit.best_score["valid_0"].values()))
    return (lambda x: np.abs(best.predict(x)[:, None] - [1, 0])) if classes == 2 else best.predict


if __name__ == "__main__":
    main()
