"""A site that does not contribute is visible on every node, by name and with a reason (invariant 15)."""

from pathlib import Path
from random import Random

import msgspec

from appliance.common.ids import NodeName
from appliance.common.settings import Delivery, Rounds
from appliance.operator.views import SiteView
from tests.virtual.cluster import TOY, Cluster, running
from tests.virtual.loop import on_virtual_time
from tests.virtual.operators import ask_first, decide

ODD = "node3"


def _seen(cluster: Cluster, name: NodeName = ODD) -> set[SiteView]:
    """Return the other nodes' views of a site."""
    return {node.status().sites[name] for other, node in cluster.up.items() if other != name}


async def _is_missing(cluster: Cluster, reason: str) -> None:
    """Wait until the other nodes report the site as missing for this reason, in status, lineage and log."""
    await cluster.until(lambda: _seen(cluster) == {SiteView("missing", reason)}, within_s=30)
    await cluster.advances(3, *(cluster.configs.keys() - {ODD}))
    assert _seen(cluster) == {SiteView("missing", reason)}
    for name in cluster.up.keys() - {ODD}:
        assert cluster[name].lineage()[-1].absent == {ODD: reason}
        assert cluster.said(f"4 members, 3 updates: missing {ODD} ({reason})", name)


async def _is_back(cluster: Cluster) -> None:
    await cluster.until(lambda: cluster.lineage[-1].updates == 4, within_s=120)
    assert cluster.lineage[-1].absent == {}
    assert all(view.state != "missing" for view in _seen(cluster))


@on_virtual_time
async def test_crashed_and_stopped_sites_are_reported_with_distinct_reasons(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.reaches(2)
        cluster.kill(ODD)
        await _is_missing(cluster, "down")
        cluster.start(ODD)
        await _is_back(cluster)
        await cluster.stop(ODD)
        await _is_missing(cluster, "stopped by its operator")
        cluster.start(ODD)
        await _is_back(cluster)


@on_virtual_time
async def test_site_with_full_disk_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.reaches(2)
        cluster.full.add(ODD)
        await _is_missing(cluster, "its disk is full")
        cluster.full.clear()
        await _is_back(cluster)


@on_virtual_time
async def test_site_with_failing_task_is_reported_missing(tmp_path: Path) -> None:
    task = msgspec.structs.replace(TOY, options={"odd": "raises", "at": [3]})
    async with running(tmp_path, nodes=4, task=task) as cluster:
        await cluster.reaches(1)
        await _is_missing(cluster, "its task failed")


@on_virtual_time
async def test_site_outside_training_hours_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        cluster.change_trainer(ODD, hours=("00:00-00:01",))  # virtual time begins at noon
        cluster.start()
        await cluster.reaches(1)
        await _is_missing(cluster, "outside its training hours")


@on_virtual_time
async def test_site_that_requires_privacy_budget_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        data = cluster.configs[ODD].data
        limited = {name: msgspec.structs.replace(each, epsilon=1.0) for name, each in data.items()}
        cluster.change([ODD], data=limited)
        cluster.start()
        await cluster.reaches(1)
        await _is_missing(cluster, "its privacy budget is spent")
        assert cluster.said("the study toy has no privacy budget", ODD)


@on_virtual_time
async def test_site_without_approval_is_reported_missing(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        ask_first(cluster, ODD)
        cluster.start()
        await cluster.reaches(1)
        await _is_missing(cluster, "it has not approved the study")
        waits = f"p2pfl-node study show {cluster.lineage[0].study}"
        assert any(waits in wait.reason for wait in cluster[ODD].status().waiting)
        await decide(cluster, ODD, "toy", approves=True)
        await _is_back(cluster)
        await decide(cluster, ODD, "toy", approves=False)
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
        assert _seen(cluster) == {SiteView("missing", "it has refused the study")}


@on_virtual_time
async def test_all_nodes_name_straggler_while_round_is_open(tmp_path: Path) -> None:
    def training_s(random: Random, name: NodeName) -> float:
        return 30.0 if name == ODD else random.uniform(0.2, 0.3)

    rounds, delivery = Rounds(interval_s=0, deadline_s=20.0), Delivery(window_s=0.3)
    async with running(tmp_path, nodes=4, training_s=training_s, rounds=rounds, delivery=delivery) as cluster:
        text = f"3 of 4 have finished training, not yet {ODD}"
        await cluster.until(lambda: _seen(cluster) == {SiteView("training")} and _all_say(cluster, text))
        assert {view.state for name in ("node0", "node1", "node2") for view in _seen(cluster, name)} == {"finished"}
        await cluster.reaches(1, "node0")
        assert cluster.lineage[1].absent == {ODD: "late"}


def _all_say(cluster: Cluster, text: str) -> bool:
    others = [node for name, node in cluster.up.items() if name != ODD]
    return all(any(text in wait.reason for wait in node.status().waiting) for node in others)
