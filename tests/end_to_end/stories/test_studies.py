"""Studies on real nodes: many studies survive leader failures, and a site trains only studies that it approved."""

import subprocess
from collections.abc import Sequence

import msgspec
import pytest

from appliance.common.absence_reasons import ABSENCE_TEXTS
from appliance.common.ids import NodeName
from appliance.protocol.settings import ExchangeName, Rounds, StudiesSettings, Training
from appliance.protocol.study import Study
from appliance.sdk.approval import approve_and_start
from appliance.sdk.views.studies import StudyView
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, NodeProcess, cli, plan
from tests.end_to_end.process.waiting import pass_time, until

STUDIES = 10
ROUNDS = Rounds(last=1, interval_s=0.0, deadline_s=20.0)
TRAINS_WITHIN_S = 5.0
"""Measured from the end of the previous study, whose leader is killed."""
EPOCHS = 5
KILL_DELAY_STEP_S = 0.1


def _studies(cluster: Cluster) -> Sequence[StudyView]:
    """Ask one responsive node, because each request takes CPU time from training."""
    status = next(filter(None, (node.status() for node in cluster.running)), None)
    return () if status is None else status.studies


def _count_finished(cluster: Cluster) -> int:
    return sum(study.state == "finished" for study in _studies(cluster))


def _trains(study: StudyView) -> bool:
    return study.state == "training" and any(site.state in ("training", "finished") for site in study.sites.values())


def _trains_or_has_finished(cluster: Cluster) -> bool:
    return any(map(_trains, _studies(cluster))) or _count_finished(cluster) == STUDIES


@pytest.mark.release
@pytest.mark.alone
def test_ten_studies_finish_although_ten_leaders_are_killed(make_cluster: MakeCluster) -> None:
    settings = msgspec.structs.replace(plan(5, rounds=ROUNDS), training=Training(epochs=EPOCHS))
    first = settings.study
    others = (
        msgspec.structs.replace(first, name=f"study-{number}", training=Training(epochs=EPOCHS, seed=number))
        for number in range(1, STUDIES)
    )
    cluster, queue = make_cluster(settings), [first, *others]
    _start_with_queue(cluster, queue)
    leader = cluster.wait_leader()
    for number in range(STUDIES):
        until(lambda number=number: _count_finished(cluster) >= number, f"{number} studies are finished", within_s=60)
        within_s = TRAINS_WITHIN_S if number else 60  # the trainers start during the first study
        until(lambda: _trains_or_has_finished(cluster), "another study trains", within_s=within_s)
        pass_time(KILL_DELAY_STEP_S * (number % 4))
        leader = cluster.wait_leader([node for node in cluster.running if node is not leader or not number])
        leader.kill()
        leader.start()
    until(lambda: _count_finished(cluster) == STUDIES, "all studies are finished", within_s=60)
    until(
        lambda: all(map(_all_studies_finished, cluster.running)),
        "all nodes know of all studies, the last one killed too",
    )
    _check_lineages(cluster, queue)


def _start_with_queue(cluster: Cluster, queue: Sequence[Study]) -> None:
    """Withhold the approvals until all studies are queued, or the first ones could finish before any leader dies."""
    original = {name: node.config.studies for name, node in cluster.nodes.items()}
    for node in cluster.nodes.values():
        node.reconfigure(studies=StudiesSettings(accept="ask"))
    cluster.start()
    leader = cluster.wait_leader()
    for study in queue:
        approve_and_start(leader.config_path, study, None)

    cluster.close()
    for name, node in cluster.nodes.items():
        node.reconfigure(studies=original[name])
    cluster.start()


def _all_studies_finished(node: NodeProcess) -> bool:
    status = node.status()
    return status is not None and [study.state for study in status.studies] == ["finished"] * STUDIES


def _check_lineages(cluster: Cluster, queue: Sequence[Study]) -> None:
    """Check that all nodes have the same lineages, without gaps, and that no two models share a round."""
    rounds: list[int] = []
    terms = set()
    for study in queue:
        lineages = [node.lineage(study.name) for node in cluster.running]
        models = lineages[0]
        assert [model.version for model in models] == [0, 1]
        assert {model.study for model in models} == {study.name}
        assert models[1].base == models[0].digest
        assert all(model.metrics is not None for model in models), "the final evaluation covers the last model"
        assert all([model.digest for model in each] == [model.digest for model in models] for each in lineages)
        rounds += [model.round for model in models]
        terms.add(models[1].term)
    assert len(set(rounds)) == 2 * STUDIES
    assert len(terms) > 1, "the studies trained under several leaders"


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
def test_site_trains_study_only_after_approval(make_cluster: MakeCluster, exchange: ExchangeName) -> None:
    cluster = make_cluster(plan(3, exchange=exchange))
    manual_approver = cluster["node2"]
    manual_approver.reconfigure(studies=StudiesSettings(accept="ask"))
    cluster.start()
    cluster.wait_version(2)
    assert _contributors(manual_approver) == {"node0", "node1"}
    status = until(manual_approver.status, "a status")
    assert [problem.command for problem in status.problems] == ["p2pfl-node study show ann"]
    assert "node2" not in _trained(cluster)

    approved = subprocess.run(
        cli("study", "approve", "ann", "--config", manual_approver.config_path),
        capture_output=True,
        text=True,
        check=False,
    )
    assert approved.returncode == 0, approved.stderr
    until(lambda: "node2" in _contributors(manual_approver), "node2 participates")
    assert "node2" in _trained(cluster)


def _contributors(node: NodeProcess) -> set[NodeName]:
    """Return the sites that contributed to the latest round. Any other site must be absent for lack of approval."""
    newest = node.lineage()[-1]
    assert set(newest.absent.values()) <= {ABSENCE_TEXTS["approval"]}
    return {"node0", "node1", "node2"} - newest.absent.keys()


def _trained(cluster: Cluster) -> set[str]:
    """Return the nodes for which the trainer has logged a training."""
    lines = cluster.trainer_log.read_text().splitlines()
    return {line.split()[2] for line in lines if ": trained on " in line}
