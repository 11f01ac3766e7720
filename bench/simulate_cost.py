"""Measures the time of ``simulate`` with three sites, beside the same training in the plain library.

    python -m bench.simulate_cost [--baseline COMMIT] [--runs N]

A small script trains for 10 epochs at each site, and then for 30 by itself. Trees train for six rounds on 180,000
rows, and LightGBM trains 36 trees on the pooled rows with one thread. All times include the start and the imports.

Prints JSON, by workload and program: each run's CPU time and elapsed time, and the ratios to the plain library's.
"""

import argparse
import compileall
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from appliance.common.errors import OperatorError
from bench.arguments import add_baseline_option, at_least
from bench.releases import Release, select_releases

SITES = ("a", "b", "c")
ROWS_PER_SITE = 60_000
TREE_ROUNDS = 6
SCRIPT = """\
import sys

import torch
from torch import nn

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(100, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
x, y = torch.randn(500, 100), torch.randint(10, (500,))


def evaluate():
    with torch.no_grad():
        return {"loss": nn.functional.cross_entropy(model(x[:64]), y[:64]).item()}


if "--plain" in sys.argv:
    epochs = (evaluate() for _ in range(30))
else:
    from p2pfl_node import federate

    epochs = federate(model, evaluate, train_samples=500, val_samples=64, keep=[optimizer], epochs=10)

for _ in epochs:
    for rows in torch.randperm(500).split(64):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
"""
LIGHTGBM = """\
import sys

import lightgbm
import pandas as pd

rows = pd.concat(map(pd.read_csv, sys.argv[1:]))
labels = rows.pop("event")
rows = rows.astype({name: "category" for name in rows if name.startswith("c")})
settings = {"objective": "binary", "max_depth": 6, "num_leaves": 64, "num_threads": 1, "verbose": -1}
lightgbm.train(settings, lightgbm.Dataset(rows, labels), num_boost_round=36)
"""

Times = dict[str, float]


def run(command: Sequence[str], directory: Path, variables: Mapping[str, str]) -> Times:
    """Return the CPU time of a command with all of its descendants, and its elapsed time. Raises OperatorError."""
    environment = {**os.environ, **variables}
    environment.pop("P2PFL_CONFIG", None)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    started_at = time.monotonic()
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    elapsed_s = time.monotonic() - started_at
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if result.returncode != 0:
        raise OperatorError(f"{' '.join(command)} has failed: {result.stderr}")

    user_s = after.ru_utime - before.ru_utime
    system_s = after.ru_stime - before.ru_stime
    return {"cpu_s": user_s + system_s, "elapsed_s": elapsed_s}


def run_release(release: Release, arguments: Sequence[str], directory: Path) -> Times:
    return run([*release.command, *arguments], directory, {"PYTHONPATH": release.python_path})


def prepare_script(directory: Path) -> tuple[list[str], list[str]]:
    """Return the arguments of ``simulate``, and those of the plain library's Python."""
    for name in ("code", *SITES):
        (directory / name).mkdir()
    (directory / "code" / "train.py").write_text(SCRIPT)
    return ["code/train.py", *(f"--data={site}" for site in SITES)], ["code/train.py", "--plain"]


def prepare_trees(directory: Path) -> tuple[list[str], list[str]]:
    """Like ``prepare_script``."""
    rng = np.random.default_rng(0)
    tables = [f"{site}.csv" for site in SITES]
    for table in tables:
        rows = pd.DataFrame(rng.normal(size=(ROWS_PER_SITE, 14)).round(3)).add_prefix("x")
        for number in range(4):
            rows[f"c{number}"] = rng.choice(["north", "south", "east", "west", "centre"], ROWS_PER_SITE)
        risk = 0.5 * rows.x0 - 0.4 * rows.x1 + 0.3 * rows.x2 * rows.x3 + 0.4 * (rows.c0 == "north")
        rows["event"] = (risk > rng.logistic(size=ROWS_PER_SITE)).astype(int)
        rows.to_csv(directory / table, index=False)

    options = [f"--data={tables[0]}", "--label=event", "--model=trees", "--no-group", "--yes"]
    run_release(Release(), ["study", "new", "trees", *options], directory)
    sites = [f"--data=table:{table}" for table in tables]
    return ["trees.toml", *sites, f"--rounds={TREE_ROUNDS}"], ["-c", LIGHTGBM, *tables]


WORKLOADS = {"script": prepare_script, "trees": prepare_trees}


def measure(workload: str, releases: Mapping[str, Release], runs: int) -> dict[str, list[float]]:
    """Run the programs in turn, so that a change in the machine's load affects them alike."""
    figures: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        arguments, plain_arguments = WORKLOADS[workload](directory)
        for _ in range(runs):
            plain = run([sys.executable, *plain_arguments], directory, {"OMP_NUM_THREADS": "1"})
            programs = {"plain": plain}
            for name, release in releases.items():
                programs[name] = run_release(release, ["simulate", *arguments], directory)

            for name, times in programs.items():
                for key, seconds in times.items():
                    figures.setdefault(f"{workload} {name} {key}", []).append(seconds)
                    figures.setdefault(f"{workload} {name} {key} ratio", []).append(seconds / plain[key])
    return figures


def main() -> None:
    """Run the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.simulate_cost", description=__doc__, formatter_class=raw)
    add_baseline_option(parser)
    parser.add_argument("--runs", type=at_least(1), default=3, help="runs of each program (default: %(default)s)")
    options = parser.parse_args()

    figures: dict[str, list[float]] = {}
    try:
        releases = select_releases(options.baseline)
        for release in releases.values():
            if release.python_path:  # an installation has its bytecode already
                compileall.compile_dir(Path(release.python_path, "appliance"), quiet=1)
        for workload in WORKLOADS:
            figures |= measure(workload, releases, options.runs)
    except OperatorError as error:
        sys.exit(str(error))
    print(json.dumps(figures, indent=2))


if __name__ == "__main__":
    main()
