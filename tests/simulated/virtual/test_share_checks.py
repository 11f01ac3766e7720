"""A site whose shares of values or of missing values differ warns its own operator, and no other site is warned."""

import numpy as np
import pandas as pd
import pytest

from appliance.aggregation.share_comparison import compare_values
from appliance.analysis.run import run_locally
from appliance.analysis.statistics.analysis import statistics
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.trainer.process.analysis_loader import load_rows
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.data_checks_helpers import warnings
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.studies_helpers import wait_until_finished

FAULTS = {
    "death": lambda frame: 1 - frame.death,
    "sex": lambda frame: 3 - frame.sex,
    "smokes": lambda frame: 1 - frame.smokes,
    "age": lambda frame: frame.age.where(frame.index % 2 == 0),
}
COLUMNS = {"numbers": ["age", "smokes"], "categories": {"sex": [1, 2]}}
TREE_OPTIONS = {"label": "death", "classes": [0, 1], "class_weights": [1, 20], "model": "trees"}
TREES = TaskSettings("tabular", data="table", options=COLUMNS | TREE_OPTIONS)


def write_site(folder, seed, *faults):
    rng = np.random.default_rng(seed)
    death, sex, smokes = (rng.random((3, 500)) < 0.2).astype(int)
    frame = pd.DataFrame({"death": death, "sex": 1 + sex, "smokes": smokes, "age": rng.uniform(20, 80, 500)})
    frame.assign(**{name: FAULTS[name] for name in faults}).to_csv(folder / "new", index=False)
    return Data("table", (folder / "new").replace(folder / f"{seed}.csv"))


def write_sites(folder, *faults):
    return write_site(folder, 0), write_site(folder, 1), write_site(folder, 2, *faults)


@pytest.mark.parametrize(
    ("analysis", "found"),
    [
        ({"method": "logistic", "outcome": "death", "terms": ["age", "sex", "smokes"]}, {*FAULTS}),
        ({"method": "summary", "by": "sex"}, {*FAULTS}),
        ({"method": "count", "by": "sex"}, {"sex"}),
        ({"method": "survival", "time": "age", "event": "death", "step": 10, "until": 60}, {"death", "age"}),
    ],
)
def test_analysis_tells_only_the_faulty_site(tmp_path, analysis, found):
    options = COLUMNS | {"categories": {"sex": [1, 2], "death": [0, 1]}, "analyses": [analysis]}
    task = TaskSettings("statistics", kind="analysis", options=options)
    sites = {data.path.stem: load_rows(task, data) for data in write_sites(tmp_path, *FAULTS)}
    _, error = run_locally(statistics, options, sites)
    assert not error
    assert [{text.split()[0] for text in rows.findings} for rows in sites.values()] == [set(), set(), found]


def test_sites_of_any_size_with_another_case_mix_get_no_finding():
    rng = np.random.default_rng(0)
    for rows in rng.choice([5, 30, 300, 10**5], 1000):
        own = rng.binomial(rows, rng.uniform(0.05, 0.55))
        assert not list(compare_values("x", ["a", "b"], [own, rows - own], [3000, 7000]))


@pytest.mark.release
def test_simulated_trees_tell_only_the_faulty_site(tmp_path):
    study = Study("s", task=TREES, rounds=Rounds(last=4), privacy=Privacy("sum"))
    simulation = Simulation(study, write_sites(tmp_path, *FAULTS), tmp_path)
    list(simulation.run(4, study.aggregation))
    found = [{text.split()[0] for text in texts} for texts in simulation.events.shares.values()]
    assert found == [set(), set(), {*FAULTS}]


@pytest.mark.release
@on_virtual_time
async def test_trees_compare_changed_data_again_also_after_a_restart(tmp_path):
    rounds = Rounds(last=60, interval_s=5.0, quorum=3)
    settings = {"task": TREES, "training": Training(), "rounds": rounds, "privacy": Privacy("sum")}
    async with running(tmp_path, nodes=3, data_per_node=write_sites(tmp_path, "sex"), **settings) as cluster:
        await cluster.wait_for_round(4)
        assert [*warnings(cluster)] == ["node2"]
        assert "sex is 2" in warnings(cluster)["node2"]

        await cluster.stop("node2")
        cluster.start("node2")
        await cluster.wait_for_round(5)
        write_site(tmp_path, 2, "death")
        await cluster.until(lambda: "death is 1" in warnings(cluster).get("node2", ""))
        assert "sex" not in warnings(cluster)["node2"]


@pytest.mark.release
@on_virtual_time
async def test_analysis_warns_in_the_status_of_the_faulty_site_until_a_later_one_passes(tmp_path):
    options = COLUMNS | {"analyses": [{"method": "count", "by": "sex"}]}
    task = TaskSettings("statistics", kind="analysis", options=options)
    network = TaskSettings("tabular", data="table", options=COLUMNS | {"label": "death", "classes": [0, 1]})
    sites = write_sites(tmp_path, "sex")
    async with running(tmp_path, nodes=3, data_per_node=sites, task=network, rounds=Rounds(last=1)) as cluster:
        await cluster.wait_for_round(3)
        for name, warned in (("first", ["node2"]), ("corrected", [])):
            await start(cluster, "node0", Study(name, task=task, privacy=Privacy("sum")))
            await wait_until_finished(cluster, name)
            assert [*warnings(cluster)] == warned
            write_site(tmp_path, 2)


def test_value_that_is_far_rarer_here_is_found():
    assert list(compare_values("stage", "abcde", [40, 240, 240, 240, 240], [800, 50, 50, 50, 50]))
    assert not list(compare_values("country", "abcde", [0, 1000, 0, 0, 0], [800, 0, 50, 50, 50]))
