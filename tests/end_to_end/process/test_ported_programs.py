"""Programs without PyTorch's names, on three real nodes: roles, order, dtypes, follow-up studies and the loop's end."""

import numpy as np
import pytest

from tests.end_to_end.process.ported_programs_helpers import launch
from tests.end_to_end.process.script_cluster import SHARED, ScriptCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ScriptCluster.started(tmp_path_factory.mktemp("ported")) as cluster:
        yield cluster


def run_study(cluster, name, program, *, rounds=(), **settings):
    """Return each program's result after the end of its study, and the last model."""
    futures = launch(cluster, program)
    rounds = {"last": 2, "interval_s": 0.0, "watch": "loss", **dict(rounds)}
    cluster.client.start({"name": name, "task": {"name": "script"}, "privacy": SHARED, "rounds": rounds, **settings})
    results = {site: future.result(120) for site, future in futures.items()}
    assert cluster["node0"].api.study(name).view.state == "finished"
    return results, {key: np.asarray(value).tolist() for key, value in cluster.client.weights(name, "latest").items()}


def test_indexed_arrays_keep_their_roles_order_and_dtypes(cluster):
    first = {str(index): np.ones(2) for index in range(12)} | {"12": np.arange(2)}

    def program(site):
        for work in site.work("ported", initial=first, statistics=["1"], until_finished=True):
            weights = {name: np.asarray(value) for name, value in work.state_dict().items()}
            trained = weights | {"0": weights["0"] + 0.1, "1": np.full(2, 0.2), "12": weights["12"] + 500}
            work.submit(trained, samples=100, metrics={"dice": 0.5 + work.round / 100})
        dtypes = np.asarray(work.weights["12"]).dtype, weights["12"].dtype, weights["0"].dtype
        return site.name, work.site, [*work.weights], dtypes

    rounds = {"watch": "dice", "better": "higher"}
    results, model = run_study(cluster, "ported", program, aggregation={"strategy": "fedavgm"}, rounds=rounds)
    assert results == {name: (name, name, [*first], ("float32", "int64", "float64")) for name in cluster.nodes}
    assert ([*model], model["1"], model["12"]) == ([*first], pytest.approx([0.2, 0.2]), [1000, 1001])
    assert not cluster["node1"].api.study("ported").view.notes


def test_program_without_first_gets_the_model_of_initial_and_unknown_roles_are_shown(cluster):
    def program(site, name):
        for work in site.work(name, until_finished=True):
            weights = {"w": np.zeros(2)} if work.kind == "first" else {"w": work.weights["w"] + 1}
            work.submit(weights, samples=100, metrics={"loss": 1 / (1 + work.round)})

    assert run_study(cluster, "origin", lambda site: program(site, "origin"))[1] == {"w": [2, 2]}
    settings = {"initial": "study:origin", "rounds": {"last": 1}, "aggregation": {"strategy": "fedavgm"}}
    assert run_study(cluster, "next", lambda site: program(site, "next"), **settings)[1] == {"w": [3, 3]}
    assert any("statistics=" in note for note in cluster["node1"].api.study("next").view.notes)


@pytest.mark.release
def test_layers_are_frozen_and_unfrozen_and_other_frozen_weights_are_refused(cluster):
    network = {"backbone": np.full(2, 10.0), "middle": np.full(2, 20.0), "head": np.zeros(2)}

    def program(site, name, *frozen, odd_site=""):
        own = network | ({"backbone": np.ones(2)} if site.name == odd_site else {})
        for work in site.work(name, initial=own, frozen={key: own[key] for key in frozen}, until_finished=True):
            trained = {key: np.asarray(value) + 1 for key, value in (own | work.weights).items()}
            work.submit(trained, samples=100, metrics={"loss": 1 / (1 + work.round)})

    def run(name, initial, *frozen):
        return run_study(cluster, name, lambda site: program(site, name, *frozen), initial=initial)[1]

    assert run("probe", None, "backbone", "middle") == {"head": [2, 2]}
    assert run("deeper", "study:probe", "backbone") == {"middle": [22, 22], "head": [4, 4]}
    assert run("shallow", "study:deeper", "backbone", "middle") == {"middle": [22, 22], "head": [6, 6]}

    futures = launch(cluster, lambda site: program(site, "odd", "backbone", odd_site="node2"))
    cluster.client.start({"name": "odd", "task": {"name": "script"}, "privacy": SHARED, "rounds": {"watch": "loss"}})
    until(lambda: "frozen weights" in cluster["node2"].api.get("/v1/status").decode(), "the refusal", within_s=60)
    cluster.client.stop("odd")
    assert [future.result(60) for future in futures.values()] == [None] * 3
    assert all(not row["updates"] or row["version"] == 1 for row in cluster.client.models("odd"))
