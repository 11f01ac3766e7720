"""Writes the tables, measures each release in its own process, and prints the results."""

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path

import bench.tree_sums
from bench import mixed_table
from bench.arguments import add_baseline_option, at_least
from bench.releases import Release, select_releases
from bench.tabular import generate_study

DRAFT_ROWS = 20_000


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser("python -m bench.tree_sums", description=bench.tree_sums.__doc__)
    parser.add_argument("--rows", type=at_least(1000), nargs="+", default=[5000, 100_000, 1_000_000])
    add_baseline_option(parser)
    arguments = parser.parse_args()
    releases = select_releases(arguments.baseline)

    report = {}
    with tempfile.TemporaryDirectory() as directory:
        table = Path(directory, "table.csv")
        mixed_table.write_table(table, DRAFT_ROWS)
        study = generate_study(table, mixed_table.LABEL, "trees")
        options = json.dumps(study.task.options)
        for rows in arguments.rows:
            mixed_table.write_table(table, rows)
            report[rows] = {name: measure(release, table, options) for name, release in releases.items()}
    print(json.dumps(report, indent=2))


def measure(release: Release, table: Path, options: str) -> dict[str, float]:
    command = [release.python, str(Path(__file__).with_name("rounds.py")), str(table), options]
    environment = {**os.environ, "PYTHONPATH": release.python_path, "OMP_NUM_THREADS": "1"}
    return json.loads(subprocess.check_output(command, env=environment))


if __name__ == "__main__":
    main()
