"""An evaluation says which rows it describes, and every node agrees on the sites that are external to its model."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.protocol.data_reports import DataState
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request
from tests.simulated.virtual.test_data_checks import plan
from tests.simulated.virtual.test_studies import wait_until_finished

pytestmark = pytest.mark.slow
TRAINERS = ["node0", "node1", "node2"]
SHARED = Privacy("sum", site_metrics="shared")
ROWS = 200


async def evaluate(cluster, name, initial, privacy, rows="unseen"):
    """Run an evaluation, and return its view, which must be the same at every node."""
    task = cluster["node0"].studies()[0].study.task
    rounds = Rounds(last=0, interval_s=0.0, rows=rows)
    await start(cluster, "node0", Study(name, initial=f"study:{initial}", task=task, rounds=rounds, privacy=privacy))
    await wait_until_finished(cluster, name)
    await cluster.run(2)

    views = [details.view for node in cluster.up.values() for details in node.studies() if details.study.name == name]
    assert all(replace(view.data, notes=[]) == replace(views[0].data, notes=[]) for view in views)
    return views[0]


@on_virtual_time
async def test_evaluation_uses_unseen_rows_and_says_which(tmp_path):
    settings = plan(tmp_path, "sum", 2, {}, {}, {}, {}, {})
    settings["rounds"] = Rounds(last=2, interval_s=0.0, validation_only=("node3",))
    settings["privacy"] = replace(SHARED, sites=(*TRAINERS, "node3"))
    async with running(tmp_path, **settings) as cluster:
        await cluster.wait_for_round(0)
        first = cluster.lineage[0].study
        await wait_until_finished(cluster, first)

        split = await evaluate(cluster, "split", first, SHARED, rows=UNSET)
        assert all(site.evaluated_rows < ROWS and site.total_rows is None for site in split.data.sites.values())
        assert "validation split" in str(split.shared_notes)

        exam = await evaluate(cluster, "exam", "split", SHARED)
        expected = {site: split.data.sites[site].evaluated_rows for site in TRAINERS} | {"node3": ROWS, "node4": ROWS}
        assert {site: data.evaluated_rows for site, data in exam.data.sites.items()} == expected
        assert {data.total_rows for data in exam.data.sites.values()} == {ROWS}
        assert exam.data.trained_sites == exam.data.selecting_sites == TRAINERS
        assert not exam.shared_notes

        for name, privacy in {"rounded": Privacy("sum"), "sealed": Privacy("sealed")}.items():
            hidden = await evaluate(cluster, name, first, privacy)
            assert hidden.best.metrics.samples > split.best.metrics.samples
            assert {(data.evaluated_rows, data.total_rows) for data in hidden.data.sites.values()} == {(None, None)}
            assert ["part" in note for note in hidden.shared_notes] == [True]

        study = cluster["node0"]._core.studies.by_name["rounded"].study
        assert DataState(rows="unseen", total_rows=ROWS).find_error(study)

        await submit_request(cluster, "node0", SetStudyState(first, "delete"))
        orphan = await evaluate(cluster, "orphan", "exam", SHARED)
        assert orphan.best.metrics.samples == split.best.metrics.samples
        assert orphan.data.trained_sites is None
        assert "node4" in str(orphan.shared_notes)
