"""The metrics endpoint, checked with Prometheus' own parser."""

from collections import namedtuple
from pathlib import Path

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from appliance.node.api.metrics import render_metrics
from appliance.node.status.diagnostics import diagnose
from appliance.protocol.guarantee import AS_REPORTED, Guarantee
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.settings import Member
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import EvaluationView
from appliance.sdk.views.status import NodeView, TransferView
from appliance.sdk.views.studies import SiteView
from tests.end_to_end.browser.scenes import node_view, study
from tests.unit.node.api.fake import NO_LEADER, FakeNode

Disk = namedtuple("Disk", "total used free")


def scrape(node: FakeNode, state: Path) -> dict[tuple[str, ...], float]:
    """Return all samples by name and labels, after checking each family's type, help text and naming."""
    families = list(text_string_to_metric_families(render_metrics(node, state).decode()))
    for family in families:
        assert family.documentation
        assert family.type in {"gauge", "counter"}
        assert family.name.startswith(("p2pfl_", "process_"))
        assert all(sample.name.endswith("_total") == (family.type == "counter") for sample in family.samples)
    return {(sample.name, *sample.labels.values()): sample.value for family in families for sample in family.samples}


@pytest.fixture
def node() -> FakeNode:
    node = FakeNode()
    voters = {f"node{number}": Member("h") for number in range(3)}
    node.membership = MembersView(voters, {"node9": Member("h")})
    return node


def test_metrics_reflect_node_status(node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disks = {tmp_path: Disk(1000, 900, 100)}
    monkeypatch.setattr("appliance.node.api.metrics.shutil.disk_usage", disks.__getitem__)
    evaluation = EvaluationView(5, Metrics(0.75, 0.5, 300, auroc=0.875, own={"error in euros": 12.5}))
    sites = {
        "node0": SiteView("finished"),
        "node1": SiteView.missing("refused"),
        "node2": SiteView.missing("disk"),
    }
    faults = ["certificate: it ends in 9 days", "state: a: b"]
    guarantee = Guarantee("private", 2.5, 1e-5, AS_REPORTED)
    loans = msgspec.structs.replace(study("loans"), epsilon=2.5, guarantee=guarantee, epsilon_note=AS_REPORTED)
    studies = [study("old", "finished"), study("older", "finished"), loans]
    machines = {"node0": node_view("node0", clock_ahead_s=0.0), "node1": node_view("node1", clock_ahead_s=-7200.0)}
    changed = {
        "cluster": "hospitals",
        "nodes": machines,
        "overdue_s": 90.0,
        "judged": evaluation,
        "sites": sites,
        "faults": faults,
        "fault_areas": ["certificate", "state"],
        "studies": studies,
        "study": "loans",
    }
    node.state = diagnose(msgspec.structs.replace(node.state, **changed))
    node.entries[-1] = msgspec.structs.replace(node.entries[-1], updates=2, members=3, duration_s=8.5)
    samples = scrape(node, tmp_path)
    expected = {
        ("p2pfl_ready",): 1,
        ("p2pfl_leader",): 1,
        ("p2pfl_term",): 3,
        ("p2pfl_peer_up", "node1"): 1,
        ("p2pfl_peer_up", "node2"): 0,
        ("p2pfl_spare_members",): 0,
        ("p2pfl_clock_wrong_seconds", "node1"): 7200,
        ("p2pfl_overdue_seconds",): 90,
        ("p2pfl_turns_total", "node0"): 2,
        ("p2pfl_mesh_messages_lost_total", "node2"): 7,
        ("p2pfl_consensus_datagrams_refused_total", "strangers"): 1,
        ("p2pfl_round",): 7,
        ("p2pfl_studies", "training"): 1,
        ("p2pfl_studies", "waiting"): 0,
        ("p2pfl_studies", "paused"): 0,
        ("p2pfl_studies", "finished"): 2,
        ("p2pfl_study_info", "loans"): 1,
        ("p2pfl_study_epsilon", "loans"): 2.5,
        ("p2pfl_model_epsilon", "loans"): 2.5,
        ("p2pfl_epsilon_unverified", "loans"): 1,
        ("p2pfl_site_missing", "node0"): 0,
        ("p2pfl_site_missing", "node1"): 0,
        ("p2pfl_site_missing", "node2"): 1,
        ("p2pfl_waiting_seconds", "aggregator"): 40,
        ("p2pfl_model_version",): 1,
        ("p2pfl_last_commit_timestamp_seconds",): node.entries[-1].committed_at,
        ("p2pfl_last_round_duration_seconds",): 8.5,
        ("p2pfl_last_round_updates",): 2,
        ("p2pfl_last_round_members",): 3,
        ("p2pfl_judged_version",): 5,
        ("p2pfl_judged_accuracy_ratio",): 0.75,
        ("p2pfl_judged_auroc_ratio",): 0.875,
        ("p2pfl_judged_own", "error in euros"): 12.5,
        ("p2pfl_build_info", "0.1.0"): 1,
        ("p2pfl_fault", "certificate"): 1,
        ("p2pfl_fault", "state"): 1,
        ("p2pfl_certificate_expires_timestamp_seconds", "node"): 1.9e9,
        ("p2pfl_certificate_expires_timestamp_seconds", "authority"): 2.1e9,
        ("p2pfl_state_free_bytes",): 100,
        ("p2pfl_state_size_bytes",): 1000,
    }
    assert expected.items() <= samples.items()
    assert ("p2pfl_judged_f1_ratio",) not in samples, "unknown values are omitted"
    assert samples["process_resident_memory_bytes",] > 2**20


def test_metrics_omit_unknown_values_without_leader_or_model(node: FakeNode, tmp_path: Path) -> None:
    node.state, node.entries = NO_LEADER, []
    samples = scrape(node, tmp_path)
    assert samples["p2pfl_ready",] == 0
    assert not {("p2pfl_model_version",), ("p2pfl_period_left_seconds",), ("p2pfl_judged_version",)} & samples.keys()


@pytest.mark.parametrize(("members", "up", "spare"), [(1, 1, 0), (3, 3, 1), (5, 5, 2), (5, 4, 1), (5, 3, 0), (5, 2, 0)])
def test_spare_members_counts_voters_that_can_still_fail(
    node: FakeNode, tmp_path: Path, members: int, up: int, spare: int
) -> None:
    names = [f"node{number}" for number in range(members)]
    peers = {name: "up" if number < up else "down" for number, name in enumerate(names) if number}
    node.state = msgspec.structs.replace(node.state, peers={**peers, "learner": "up"}, voters=names)
    assert scrape(node, tmp_path)["p2pfl_spare_members",] == spare


def test_metrics_show_each_sites_work(node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status = node.status()
    nodes = {**status.nodes, "node1": NodeView(training="loans", analysis="count")}
    monkeypatch.setattr(node, "status", lambda: msgspec.structs.replace(status, nodes=nodes))
    working = [set(key[1:]) for key in scrape(node, tmp_path) if key[0] == "p2pfl_site_working"]
    assert working == [{"node1", "loans"}, {"node1", "count"}]


def test_metrics_show_each_sites_transfer(node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status = node.status()
    nodes = {
        "node0": NodeView(),
        "node1": NodeView(transfer=TransferView(1000, 4000, 500.0, 6.0)),
        "node2": NodeView(transfer=TransferView(0, 4000, 0.0, None)),
    }
    network = msgspec.structs.replace(status.network, bytes_received={"node1": 7}, bytes_sent={"node1": 9})
    monkeypatch.setattr(node, "status", lambda: msgspec.structs.replace(status, nodes=nodes, network=network))
    samples = scrape(node, tmp_path)
    assert {key: value for key, value in samples.items() if key[0].startswith("p2pfl_transfer_")} == {
        ("p2pfl_transfer_done_bytes", "node1"): 1000,
        ("p2pfl_transfer_done_bytes", "node2"): 0,
        ("p2pfl_transfer_size_bytes", "node1"): 4000,
        ("p2pfl_transfer_size_bytes", "node2"): 4000,
        ("p2pfl_transfer_bytes_per_second", "node1"): 500,
        ("p2pfl_transfer_bytes_per_second", "node2"): 0,
        ("p2pfl_transfer_left_seconds", "node1"): 6,
    }
    assert (samples["p2pfl_received_bytes_total", "node1"], samples["p2pfl_sent_bytes_total", "node1"]) == (7, 9)


@pytest.mark.parametrize(
    ("coverage", "expected"),
    [
        ("all", {"version", "samples", "accuracy_ratio", "loss", "own", "evaluation_margin"}),
        ("some", {"version", "accuracy_ratio", "loss", "own", "evaluation_margin"}),
        ("one", {"version"}),
    ],
)
def test_metrics_hold_no_figure_of_a_single_site(node, tmp_path, coverage, expected):
    metrics = Metrics(0.75, 0.5, 300, own={"error": 12.5})
    evaluation = EvaluationView(5, metrics, margins={"loss": 0.1}, coverage=coverage)
    node.state = msgspec.structs.replace(node.state, judged=evaluation)

    names = {name for name, *_ in scrape(node, tmp_path) if name.startswith(("p2pfl_judged", "p2pfl_evaluation"))}

    assert {name.removeprefix("p2pfl_").removeprefix("judged_") for name in names} == expected


def test_metrics_omit_the_pooled_figures_if_a_site_has_a_small_class(node, tmp_path):
    evaluation = EvaluationView(5, Metrics(0.75, 0.5, 300), has_small_class=True)
    node.state = msgspec.structs.replace(node.state, judged=evaluation)

    assert [name for name, *_ in scrape(node, tmp_path) if name.startswith("p2pfl_judged")] == ["p2pfl_judged_version"]
