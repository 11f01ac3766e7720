"""A site that does not contribute is visible on every node, by name and with a reason."""

from pathlib import Path
from random import Random

import msgspec
import pytest

from appliance.common.ids import NodeName
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Delivery, Rounds
from appliance.sdk.views.studies import SiteView
from tests.simulated.virtual.cluster import TOY, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, submit_request

MISSING = "node3"


def _site_views(cluster: Cluster, name: NodeName = MISSING) -> set[SiteView]:
    """Return the other nodes' views of a site."""
    return {node.status().sites[name] for other, node in cluster.up.items() if other != name}


def _site_states(cluster: Cluster) -> set[tuple[str, str]]:
    return {(view.state, view.reason) for view in _site_views(cluster)}


async def _assert_missing(cluster: Cluster, reason: str) -> None:
    """Wait until the other nodes report the site as missing for this reason, in status, lineage and log."""
    await cluster.until(lambda: _site_states(cluster) == {("missing", reason)}, within_s=30)
    await cluster.run_rounds(3, *(cluster.configs.keys() - {MISSING}))
    assert _site_states(cluster) == {("missing", reason)}
    for name in cluster.up.keys() - {MISSING}:
        assert cluster[name].lineage()[-1].absent == {MISSING: reason}
        assert cluster.find_logs(f"4 members, 3 updates: missing {MISSING} ({reason})", name)


async def _assert_back(cluster: Cluster) -> None:
    await cluster.until(lambda: cluster.lineage[-1].updates == 4, within_s=120)
    assert cluster.lineage[-1].absent == {}
    assert all(view.state != "missing" for view in _site_views(cluster))


@pytest.mark.release
@on_virtual_time
async def test_crashed_and_stopped_sites_are_reported_with_distinct_reasons(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(2)
        cluster.kill(MISSING)
        await _assert_missing(cluster, "down")
        cluster.start(MISSING)
        await _assert_back(cluster)
        await cluster.stop(MISSING)
        await _assert_missing(cluster, "stopped by its operator")
        cluster.start(MISSING)
        await _assert_back(cluster)


@pytest.mark.release
@on_virtual_time
async def test_site_with_full_disk_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(2)
        cluster.full_disks.add(MISSING)
        await _assert_missing(cluster, "its disk is full")
        cluster.full_disks.clear()
        await _assert_back(cluster)


@pytest.mark.release
@on_virtual_time
async def test_site_with_failing_task_is_reported_missing(tmp_path: Path) -> None:
    task = msgspec.structs.replace(TOY, options={"odd": "raises", "at": [3]})
    async with running(tmp_path, nodes=4, task=task) as cluster:
        await cluster.wait_for_round(1)
        await _assert_missing(cluster, "its task failed")


@pytest.mark.release
@on_virtual_time
async def test_site_outside_training_hours_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        cluster.configure_trainer(MISSING, hours=("00:00-00:01",))  # virtual time begins at noon
        cluster.start()
        await cluster.wait_for_round(1)
        await _assert_missing(cluster, "outside its training hours")


@pytest.mark.release
@on_virtual_time
async def test_site_that_requires_privacy_budget_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        data = cluster.configs[MISSING].data
        limited = {name: msgspec.structs.replace(each, epsilon=1.0) for name, each in data.items()}
        cluster.configure([MISSING], data=limited)
        cluster.start()
        await cluster.wait_for_round(1)
        await _assert_missing(cluster, "its privacy budget is spent")
        assert cluster.find_logs("the study toy has no privacy budget", MISSING)


@on_virtual_time
async def test_spent_budget_of_a_needed_site_stops_the_study_and_is_not_resolved_by_its_end(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        for site in ("node1", "node2"):
            data = cluster.configs[site].data
            limited = {name: msgspec.structs.replace(each, epsilon=1.0) for name, each in data.items()}
            cluster.configure([site], data=limited)
        cluster.start()
        await cluster.until(lambda: cluster.find_logs("node2 is missing", "node0"), within_s=120)

        problem = next(each for each in cluster["node0"].status().problems if each.kind == "site-privacy")
        assert problem.stops
        assert problem.command == "p2pfl-node study stop toy"

        await submit_request(cluster, "node0", SetStudyState(study="toy", to="stop"))
        await cluster.run(10)
        assert not cluster["node0"].status().problems
        assert not cluster.find_logs("Resolved: node2", "node0")


@on_virtual_time
async def test_site_without_approval_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        require_approval(cluster, MISSING)
        cluster.start()
        await cluster.wait_for_round(1)
        await _assert_missing(cluster, "it has not approved the study")
        waits = f"p2pfl-node study show {cluster.lineage[0].study}"
        assert any(waits in wait.reason for wait in cluster[MISSING].status().waiting)
        await set_approval(cluster, MISSING, "toy", approves=True)
        await _assert_back(cluster)
        await set_approval(cluster, MISSING, "toy", approves=False)
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
        assert _site_views(cluster) == {SiteView.missing("refused")}


@pytest.mark.release
@on_virtual_time
async def test_all_nodes_name_straggler_while_round_is_open(tmp_path: Path) -> None:
    def training_s(random: Random, name: NodeName) -> float:
        return 30.0 if name == MISSING else random.uniform(0.2, 0.3)

    rounds, delivery = Rounds(interval_s=0, deadline_s=20.0), Delivery(window_s=0.3)
    async with running(tmp_path, nodes=4, training_s=training_s, rounds=rounds, delivery=delivery) as cluster:
        text = f"3 of 4 have finished training, not yet {MISSING}"
        await cluster.until(lambda: _site_views(cluster) == {SiteView("training")} and _all_wait_for(cluster, text))
        assert {view.state for name in ("node0", "node1", "node2") for view in _site_views(cluster, name)} == {
            "finished"
        }
        await cluster.wait_for_round(1, "node0")
        assert cluster.lineage[1].absent == {MISSING: "late"}


def _all_wait_for(cluster: Cluster, text: str) -> bool:
    others = [node for name, node in cluster.up.items() if name != MISSING]
    return all(any(text in wait.reason for wait in node.status().waiting) for node in others)
