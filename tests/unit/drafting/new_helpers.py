"""What ``test_new.py`` shares with other tests."""

import csv
import datetime
import random
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, TaskSettings
from appliance.study_setup.study_file import load_study

ROWS = 200
CONFIG = ("--config", "c/node0/node.toml")


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])


def run(*arguments, status=0, **options):
    result = CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False, **options)
    assert result.exit_code == status, result.output
    return result


def draw(function, rows=ROWS, seed=0):
    rng = random.Random(seed)
    return [function(rng) for _ in range(rows)]


def write_table(columns, path="t.csv", **dialect):
    """Write a table with the feature x, the label y, and further or other columns."""
    columns = {"x": draw(lambda rng: round(rng.gauss(0, 1), 2), seed=1), "y": ["no", "yes"] * (ROWS // 2), **columns}
    with open(path, "w", newline="", encoding="utf-8") as file:
        csv.writer(file, **dialect).writerows([columns, *zip(*columns.values(), strict=True)])


def new(*options, data="t.csv"):
    """Return the generated task options, and the output on one line."""
    label = () if "--label" in options else ("--label", "y")
    result = run("study", "new", "s", *label, "--data", data, *options)
    return load_study(Path("s.toml")).task.options, " ".join(result.output.split())


def make_cluster(nodes=3):
    data, task = Data("table", Path("t.csv")), TaskSettings("tabular")
    create_cluster(Path("c"), ClusterPlan(nodes=nodes, data_per_node=(data,) * nodes, data=data, task=task))
    file = Path(CONFIG[1])
    file.write_text(file.read_text().replace('"t.csv"', '"../../t.csv"'))


DAYS = [datetime.date(2020, 1, 1) + datetime.timedelta(day) for day in draw(lambda rng: rng.randrange(900))]
