"""A project's analysis is repeated on monthly exports, and after a withdrawal, on three real nodes."""

import contextlib

import numpy as np
import pandas as pd
import pytest

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


def patients(count, first_id):
    random = np.random.default_rng(first_id)
    columns = {
        "patient": np.arange(first_id, first_id + count),
        "site": random.choice(3, count, p=[0.6, 0.3, 0.1]),
        "age": random.integers(30, 80, count),
        "therapy": random.choice(["no", "yes"], count),
        "days": random.integers(1, 2000, count),
        "death": random.integers(2, size=count),
    }
    return pd.DataFrame(columns)


def export(cluster, table):
    for number, node in enumerate(cluster.nodes.values()):
        table[table.site == number].drop(columns="site").to_csv(node.folder / "patients.csv", index=False)


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=False)) as cluster:
        export(cluster, patients(600, 10_000))
        for node in cluster.nodes.values():
            node.reconfigure(data={"patients": Data("table", node.folder / "patients.csv", id="patient")})
        cluster.start()
        cluster.wait_leader()
        yield cluster


def analyze(cluster, name):
    draft = "--template statistics --data patients --label death --time days --term therapy --term age --yes"
    if not (cluster.work_dir / f"{name}.toml").exists():
        cluster.run("study", "new", name, *draft.split())
    return cluster.invoke("study", "start", f"{name}.toml", "--wait")


def mean_age(cluster, name):
    summary = pd.DataFrame(Node(cluster["node0"].config_path).result(name)["summary"])
    return summary[(summary.variable == "age") & (summary.group == "all")]["mean"].item()


def test_monthly_exports_pass_and_a_withdrawal_needs_its_sites_permission(cluster):
    table = patients(600, 10_000)
    for month in range(1, 4):
        finished = analyze(cluster, f"month-{month}")
        assert finished.returncode == 0, finished.stdout
        assert mean_age(cluster, f"month-{month}") == pytest.approx(table.age.mean())
        if month < 3:  # one patient withdraws, two are corrected, and 40 are new
            table = pd.concat([table[1:], patients(40, 20_000 * month)], ignore_index=True)
            table.loc[:1, "age"] += 1
            export(cluster, table)
    cluster.run("study", "delete", "month-3", "--yes")

    table = table.drop(table.index[table.site == 2][0])
    export(cluster, table)
    refused = analyze(cluster, "again")
    assert refused.returncode != 0
    assert "month-3" in refused.stdout

    cluster.run("study", "approve", "again", "--allow-difference", node="node1")
    cluster.run("study", "delete", "again", "--yes")
    assert analyze(cluster, "again").returncode != 0

    cluster.run("study", "approve", "again", "--allow-difference", node="node2")
    cluster.run("study", "delete", "again", "--yes")
    allowed = analyze(cluster, "again")
    assert allowed.returncode == 0, allowed.stdout
    assert mean_age(cluster, "again") == pytest.approx(table.age.mean())

    export(cluster, table.drop(table.index[table.site == 2][0]))
    cluster.run("study", "delete", "again", "--yes")
    assert analyze(cluster, "again").returncode != 0
