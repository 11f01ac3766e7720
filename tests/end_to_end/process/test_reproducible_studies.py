"""On real nodes with the built-in trainer, a study's models depend only on its settings and its training sites."""

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.waiting import until

ROUNDS = 3


def make_study(name, exchange, **rounds):
    options = {"label": "y", "classes": ["no", "yes"], "numbers": ["a", "b"]}
    return {
        "name": name,
        "task": {"name": "tabular", "data": "rows", "options": options},
        "training": {"epochs": 1, "batch_size": 16},
        "rounds": {"last": ROUNDS, "interval_s": 1.0, **rounds},
        "privacy": {"exchange": exchange} | ({"site_metrics": "shared"} if exchange == "sum" else {}),
    }


def start_cluster(make_cluster, nodes):
    cluster = make_cluster(plan(nodes))
    for index, node in enumerate(cluster.nodes.values()):
        values = np.random.default_rng(index).normal(index / 4, size=(200 + 50 * index, 2))
        path = node.folder / "rows.csv"
        path.write_text("a,b,y\n" + "".join(f"{a},{b},{'yes' if a > b else 'no'}\n" for a, b in values))
        node.reconfigure(data={"rows": Data("table", path)}, studies=replace(node.config.studies, first=None))
    cluster.start()
    cluster.wait_leader()
    return cluster, Node(cluster["node0"].config_path)


def wait_for_digests(cluster, name):
    node = cluster["node0"]
    until(lambda: node.api.study(name).view.state == "finished", f"the end of {name}", within_s=240)
    assert [entry.study_round for entry in node.lineage(name)][:3] == [None, None, 1]
    return [entry.digest for entry in node.lineage(name)]


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
def test_study_gives_same_models_whenever_it_starts(make_cluster, exchange):
    cluster, client = start_cluster(make_cluster, 3)
    client.start(make_study("early", exchange))
    expected = wait_for_digests(cluster, "early")

    client.start(make_study("late", exchange))
    until(lambda: len(cluster["node0"].lineage("late")) > 2, "the first round", within_s=120)
    client.pause("late")
    client.start(make_study("between", exchange, last=1))
    wait_for_digests(cluster, "between")
    assert len(cluster["node0"].lineage("late")) < len(expected)
    leader = cluster.wait_leader()
    leader.api.resign()
    cluster.wait_leader(other_than=leader)
    client.resume("late")
    assert wait_for_digests(cluster, "late") == expected


@pytest.mark.release
@pytest.mark.timeout(900)
def test_models_with_validation_site_equal_those_without_its_data(make_cluster):
    cluster, client = start_cluster(make_cluster, 4)
    client.start(make_study("with", "sum", validation_only=["node3"]))
    digests = wait_for_digests(cluster, "with")
    for entry in cluster["node0"].lineage("with")[1:]:
        assert entry.sites["node3"].share == 0
        assert entry.metrics.samples == sum(site.metrics.samples for site in entry.sites.values())

    cluster["node3"].stop()
    cluster.wait_leader()
    client.start(make_study("without", "sum"))
    assert wait_for_digests(cluster, "without") == digests
