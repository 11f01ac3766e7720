"""Measures what the comparison with earlier analyses costs at one site: its CPU time, and the size of its record.

python -m bench.analysis_history [--rows N ...]
"""

import argparse
import json
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from appliance.analysis.run import run_locally
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.process.analysis_history import SKETCHES_DIR, AnalysisHistory
from appliance.trainer.process.analysis_loader import load_analysis, load_rows

OPTIONS = {
    "numbers": ["age", "bmi", "nodes", "days"],
    "categories": {"therapy": ["no", "yes"], "event": [0, 1]},
    "analyses": [
        {"method": "summary", "by": "therapy"},
        {"method": "survival", "time": "days", "event": "event", "by": "therapy", "step": 30, "until": 3000},
        {"method": "cox", "time": "days", "event": "event", "terms": ["therapy", "age", "nodes"]},
    ],
}
TASK = TaskSettings("statistics", "patients", options=OPTIONS, kind="analysis")
STUDY = Study("cohort", task=TASK, privacy=Privacy(exchange="sum"))


def invent_patients(rows: int) -> pa.Table:
    """Return a table with the columns of ``OPTIONS``, and an identifier."""
    random = np.random.default_rng(0)
    bmi = random.normal(26, 4, rows).round(1)
    columns = {
        "patient": random.permutation(rows) + 10**8,
        "age": random.integers(25, 90, rows),
        "bmi": pa.array(bmi, mask=random.random(rows) < 0.05),
        "nodes": random.poisson(3, rows),
        "days": random.integers(1, 4000, rows),
        "therapy": random.choice(["no", "yes"], rows),
        "event": random.integers(2, size=rows),
    }
    return pa.table(columns)


def analyze(data: Data, trainer_dir: Path | None) -> tuple[float, str]:
    """Read the table and run the study, with the record in ``trainer_dir``. Return the CPU seconds and the error."""
    start = time.process_time()
    rows = load_rows(TASK, data)
    if trainer_dir is not None:
        rows.history = AnalysisHistory(trainer_dir, STUDY, start, rows, read_permission=lambda: "")
    _, error = run_locally(load_analysis(TASK, None), OPTIONS, {"site": rows})
    rows.history.save()
    return time.process_time() - start, error


def measure(rows: int, identifier: str | bool) -> dict[str, float]:
    """Time the study without a record and with one, and check that one withdrawn row is noticed."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        data = Data("table", directory / "patients.parquet", id=identifier)
        table = invent_patients(rows)
        pq.write_table(table, data.path)

        without_s, _ = analyze(data, None)
        with_s, error = analyze(data, directory)
        if error:
            raise RuntimeError(error)
        files = [path for path in (directory / SKETCHES_DIR).rglob("*") if path.is_file()]

        pq.write_table(table.slice(1), data.path)
        _, refusal = analyze(data, directory)
        if not refusal:
            raise RuntimeError("a withdrawal has passed")
        return {
            "ratio": round(with_s / without_s, 2),
            "kB": round(sum(path.stat().st_size for path in files) / 1000, 1),
        }


def main() -> None:
    """Print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[10_000, 10_000_000])
    arguments = parser.parse_args()

    measure(1000, "patient")  # loads the libraries
    results = {}
    for rows in arguments.rows:
        results[f"{rows} id"] = measure(rows, "patient")
        results[f"{rows} plain"] = measure(rows, identifier=False)
    print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
