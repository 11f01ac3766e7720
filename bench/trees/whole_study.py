"""Compares a whole study of trees with Flower's XGBoost bagging, on the same rows and with the same loss."""

import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.tables.column_mapping import ColumnMapping
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.dataset import read_dataset, validation_mask
from appliance.trainer.tabular.predict import predict
from bench import public_tables
from bench.trees import flower, ours
from bench.trees.runs import StudyRun

TABLES = ("caravan", "taxi", "credit", "lending", "churn", "email")
"""The public tables with two classes and five sites. Our defaults were chosen without the first two."""
SCORED_PARTS = ("validation", "test")


def compare(table: str, timeout_s: float, logs: Path | None) -> dict[str, dict[str, float]]:
    """Return each run's figures."""
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        files, test_files = public_tables.write(table, 0, folder)
        run, study, model = ours.run_study(files, public_tables.TABLES[table][1], timeout_s, logs and logs / "ours")

        rows = _read_rows(study, files, test_files)
        _write_sites(study, rows, folder)
        predictions = _predict(study, model, [*files, *test_files], folder / "predictions.csv")
        by_part = {part: predictions[rows["part"] == part] for part in SCORED_PARTS}
        output = {"p2pfl-node": summarize(run, by_part, rows)}
        print(output, file=sys.stderr, flush=True)

        for name, learning_rate in flower.LEARNING_RATES.items():
            run, by_part = flower.run_study(folder, learning_rate, study.rounds, timeout_s, logs and logs / name)
            output[name] = summarize(run, by_part, rows)
            print({name: output[name]}, file=sys.stderr, flush=True)
    return output


def summarize(run: StudyRun, predictions: Mapping[str, np.ndarray], rows: pd.DataFrame) -> dict[str, float]:
    """Return a run's figures. ``predictions`` has the probability of the last class, for each part's rows in order."""
    figures = {
        "rounds": run.rounds,
        "seconds": round(run.seconds, 1),
        "best_s": round(run.best_s, 1),
        "total_mb": round(sum(run.sent_bytes) / 1e6, 1),
        "busiest_mb": round(max(run.sent_bytes) / 1e6, 1),
    }
    for part in SCORED_PARTS:
        is_positive = rows.loc[rows["part"] == part, "is_positive"]
        likelihoods = np.where(is_positive, predictions[part], 1 - predictions[part])
        figures[f"{part}_loss"] = round(float(-np.log(likelihoods.clip(1e-7)).mean()), 4)
    return figures


def _read_rows(study: Study, files: Sequence[Path], test_files: Sequence[Path]) -> pd.DataFrame:
    """Return each row's site, part and class, in the order of the files. The study decides the validation rows."""
    options = parse_options(study.task.options)
    frames = []
    for site, file in [*enumerate(files), *enumerate(test_files)]:
        data = Data("table", file)
        dataset = read_dataset(file, options, ColumnMapping(data))
        if file in test_files:
            part = "test"
        else:
            part = np.where(validation_mask(dataset, options, data.seed), "validation", "training")
        frames.append(pd.DataFrame({"file": file, "site": site, "part": part, "is_positive": dataset.labels == 1}))
    return pd.concat(frames, ignore_index=True)


def _write_sites(study: Study, rows: pd.DataFrame, folder: Path) -> None:
    """Write each site's rows for Flower, with all columns. Categories are one-hot encoded."""
    table = pd.concat(map(pd.read_csv, rows["file"].unique()), ignore_index=True)
    features = pd.get_dummies(table.drop(columns=study.task.options["label"])).to_numpy(np.float32)
    for site, site_rows in rows.groupby("site"):
        arrays = {}
        for part, part_rows in site_rows.groupby("part"):
            arrays[f"{part}_features"] = features[part_rows.index]
            arrays[f"{part}_labels"] = part_rows["is_positive"].to_numpy()
        np.savez(folder / f"site{site}.npz", **arrays)


def _predict(study: Study, model: bytes, files: Sequence[Path], scratch: Path) -> np.ndarray:
    """Return the probability of the last class, for the rows of all files."""
    probabilities = []
    for file in files:
        predict(study.task.options, model, file, scratch)
        probabilities.append(pd.read_csv(scratch).iloc[:, -1].to_numpy())
    return np.concatenate(probabilities)
