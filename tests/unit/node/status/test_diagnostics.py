"""Status diagnostics: problems with their remedies and durations, remaining fault tolerance, and model quality."""

import time

import pytest
from msgspec.structs import replace

from appliance.common.absence_reasons import ABSENCE_TEXTS, Absence
from appliance.common.errors import DiskFullError, StateError
from appliance.common.fault_registry import Fault
from appliance.common.ids import Monotonic
from appliance.common.problems import faults
from appliance.common.routes import Failure, Route
from appliance.node.status.diagnostics import FirstSeenTracker, diagnose
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.sdk.views.models import EvaluationView, LocalEvaluationView, QualityView
from appliance.sdk.views.status import CertificateView, DiskView, Status
from appliance.sdk.views.studies import SiteView
from tests.end_to_end.browser.scenes import (
    DAY,
    NODES,
    SCENES,
    classification_metrics,
    error_fault,
    healthy,
    missing,
    node_view,
    study,
)


def _kinds(status: Status) -> list[str]:
    return [problem.kind for problem in status.problems]


def test_healthy_cluster_has_no_problems() -> None:
    status = healthy()
    assert (status.problems, set(status.must_be_zero.values()), status.verdict) == ([], {0}, "Cluster is healthy.")


@pytest.mark.parametrize("absence", sorted(set(ABSENCE_TEXTS) - {"hours", "repeated"}))
def test_every_absence_reason_has_remedy(absence: Absence) -> None:
    [problem] = missing(absence).problems
    assert (problem.kind, problem.node) == (f"site-{absence}", "node4")
    assert "node4" in problem.todo
    assert problem.on == "node4"
    assert problem.command or absence == "privacy"
    assert not problem.stops


def _without_systemd(status: Status) -> Status:
    """Return the same cluster as ``init`` creates it: no node runs as a systemd service."""
    return diagnose(
        replace(status, nodes={node: replace(each, is_service=False) for node, each in status.nodes.items()})
    )


@pytest.mark.parametrize("scene", SCENES)
def test_remedies_name_a_host_and_use_systemd_only_for_services(scene: str) -> None:
    status = SCENES[scene]()
    assert all(problem.on for problem in status.problems if problem.command)
    for problem in _without_systemd(status).problems:
        assert problem.command.split()[:1] in ([], ["p2pfl-node"], ["df"], ["timedatectl"])
        assert "p2pfl-" not in problem.command.removeprefix("p2pfl-node")


def test_site_outside_training_hours_is_not_a_problem() -> None:
    status = missing("hours")
    assert (status.problems, status.nodes["node4"].state) == ([], "resting")


@pytest.mark.parametrize(
    ("undecided", "refused", "expected"),
    [
        (NODES[2:], (), ("one of node2, node3 and node4", "p2pfl-node study approve loans")),
        (NODES[4:], NODES[2:4], ("node4", "p2pfl-node study approve loans")),
        ((), NODES[2:], ("a site of loans", "p2pfl-node study stop loans")),
    ],
)
def test_missing_approval_remedy_depends_on_undecided_sites(
    undecided: tuple[str, ...], refused: tuple[str, ...], expected: tuple[str, str]
) -> None:
    status = healthy(studies=[study("loans", "waiting", undecided=undecided, refused=refused, lacks=1)])
    assert [(problem.on, problem.command) for problem in status.problems if problem.study == "loans"] == [expected]


@pytest.mark.parametrize(
    ("members", "down", "expected"),
    [
        (1, 0, "This cluster has one node. If it fails, training stops."),
        (3, 0, "Training tolerates 1 more node failure. A second one stops the cluster."),
        (3, 1, "One more failure stops the cluster: node0 or node1."),
        (4, 0, "Training tolerates 1 more node failure. A second one stops the cluster."),
        (5, 0, "Training tolerates 2 more node failures."),
        (5, 3, "Training resumes automatically once 3 of 5 nodes are up."),
    ],
)
def test_outlook_states_remaining_fault_tolerance(members: int, down: int, expected: str) -> None:
    names = [f"node{number}" for number in range(1, members)]
    peers = {name: "down" if name in names[len(names) - down :] else "up" for name in names}
    status = healthy(peers=peers, sites={}, leader=None if members - down <= members // 2 else "node0")
    assert status.outlook[0] == expected


@pytest.mark.parametrize(
    ("needs", "down", "verdict", "expected"),
    [
        (3, 0, "Cluster is healthy.", "Training tolerates 2 more node failures."),
        (4, 0, "Cluster is healthy.", "Training tolerates 1 more node failure."),
        (5, 0, "Cluster is healthy.", "If one more site fails, training waits for it."),
        (4, 1, "node4 is missing.", "If one more site fails, training waits for it."),
        (5, 1, "Training is waiting for node4.", "Training resumes automatically once node4 can participate."),
        (
            4,
            2,
            "Training is waiting for node3 and node4.",
            "Training resumes automatically once one of node3 and node4 can participate.",
        ),
    ],
)
def test_outlook_accounts_for_study_quorum_above_consensus_quorum(
    needs: int, down: int, verdict: str, expected: str
) -> None:
    peers = {name: "down" if name in NODES[5 - down :] else "up" for name in NODES[1:]}
    status = healthy(peers=peers, studies=[replace(study("loans", "training"), needs=needs)])
    assert (status.verdict, status.outlook[0]) == (verdict, expected)
    assert [problem.stops for problem in status.problems] == [verdict.startswith("Training is waiting")] * down


def test_lost_quorum_is_reported_as_single_problem() -> None:
    status = SCENES["minority"]()
    assert _kinds(status) == ["no-majority"]
    assert status.problems[0].stops
    assert status.must_be_zero == {"nodes down": 3, "sites missing": 0, "other problem": 1}


def test_problems_that_stop_cluster_are_listed_first() -> None:
    status = healthy(faults=[error_fault("training", "no data")], leader=None, leader_since_s=60.0)
    assert _kinds(status) == ["no-leader", "fault-training"]


def test_election_becomes_problem_only_after_timeout() -> None:
    electing = healthy(leader=None, leader_since_s=3.0)
    assert (electing.problems, electing.verdict) == ([], "Election in progress.")
    stuck = healthy(leader=None, leader_since_s=30.0)
    assert (_kinds(stuck), stuck.verdict) == (["no-leader"], "Training has stopped.")


def test_removed_node_gets_member_add_command() -> None:
    [problem] = healthy(is_member=False, leader=None).problems
    assert problem.command == "p2pfl-node member add node0 --host HOST"


def test_joining_node_with_wrong_member_list_gets_config_remedy() -> None:
    fault = Fault(faults.OTHER_VOTERS, leader="node1")
    [problem] = healthy(is_member=False, leader=None, faults=[fault]).problems
    assert problem.what == "node0: node1 reports voters that differ from cluster.members."
    assert "p2pfl-node member list" in problem.todo


def test_local_fault_is_not_duplicated_as_absence() -> None:
    sites = {**dict.fromkeys(NODES, SiteView("finished")), "node0": SiteView.missing("task")}
    status = healthy(sites=sites, faults=[error_fault("training", "no column income")])
    assert _kinds(status) == ["fault-training"]
    assert status.nodes["node0"].text == "is missing: its task failed"


def test_low_disk_space_and_expiring_certificates_are_reported() -> None:
    now = time.time()
    status = healthy(
        certificate=CertificateView(now + 1.5 * DAY, 1.5, now + 60 * DAY), disk=DiskView(4 * 10**8, 10**11)
    )
    assert [problem.what for problem in status.problems] == [
        "The disk of node0 has only 400 MB left.",
        "The certificate of node0 expires in 36 hours.",
        "The cluster's CA certificate expires in 60 days. All node certificates expire with it.",
    ]
    expired = healthy(certificate=CertificateView(now - 1.0, 0.0, now + 3000 * DAY))
    assert [(problem.what, problem.stops) for problem in expired.problems] == [
        ("The certificate of node0 has expired.", True)
    ]
    [last_hour] = healthy(certificate=CertificateView(now + 3000.0, 0.0, now + 3000 * DAY)).problems
    assert not last_hour.stops


def test_round_progress_lists_no_names_while_all_sites_train() -> None:
    status = healthy(sites=dict.fromkeys(NODES, SiteView("training")))
    assert status.underway == "Round 64: all 5 sites are training."


def test_quality_shows_f1_to_expose_majority_class_model() -> None:
    """With 1 positive in 1,000 samples, a model that never finds it still has 99.9 % accuracy."""
    judged = EvaluationView(62, Metrics(0.999, 0.01, 1000, f1=0.0, auroc=0.5, average_precision=0.001))
    quality = healthy(judged=judged, here=None).quality
    assert quality == QualityView("Accuracy", "99.9 %", "F1 0.0 %; version 62, on 1,000 pooled samples")
    quality = healthy(judged=judged, here=None, watch="auroc").quality
    assert quality == QualityView("AUROC", "50.0 %", "F1 0.0 %; version 62, on 1,000 pooled samples")
    quality = healthy(judged=EvaluationView(62, Metrics(0.9, 0.1, 50)), here=None, watch="auroc").quality
    assert quality == QualityView("Accuracy", "90.0 %", "version 62, on 50 pooled samples"), "no AUROC"


def test_connection_errors_and_relay_dependencies_are_reported() -> None:
    routes = {
        "node1": Route(kind="direct"),
        "node2": Route(kind="relayed", relays=("node1",)),
        "node3": Route(kind="none", failure=Failure("connection refused")),
        "node4": Route(kind="relayed", relays=("node1", "node5")),
        "node5": Route(kind="direct"),
    }
    network = replace(healthy().network, routes=routes)
    peers = dict.fromkeys(routes, "up") | {"node3": "down"}
    sites = {**healthy().sites, "node3": SiteView.missing("down")}
    by_kind = {each.kind: each for each in healthy(network=network, peers=peers, sites=sites).problems}
    assert by_kind["site-down"].todo.startswith("node0 cannot reach it: connection refused. Start node3.")
    assert by_kind["one-way"].what == "node0 and node2 reach each other only through node1."
    assert by_kind["one-way"].todo == "Open the mesh port of one more site, or they lose contact if node1 fails."
    assert not healthy(network=network, uptime_s=5.0).problems, "other routes may still be found"
    descriptions = [each.what for each in healthy(network=network, liars=2).problems]
    assert descriptions[-1] == "node0 and node4 reach each other only through node1 and node5.", "both may be Byzantine"


def test_quality_includes_metric_on_local_validation_set() -> None:
    judged = EvaluationView(62, Metrics(0.9, 0.1, 1000, f1=0.8, auroc=0.95))
    here = LocalEvaluationView(62, Metrics(0.85, 0.1, 1200, f1=0.7, auroc=0.91))
    quality = healthy(judged=judged, here=here, watch="auroc").quality
    assert quality is not None
    assert quality.here == "91.0 % on this site's 1,200 samples"
    # This site lacks one class, so it has no AUROC, and the others are still evaluating the newest model.
    here = LocalEvaluationView(63, Metrics(0.85, 0.1, 50))
    quality = healthy(judged=judged, here=here, watch="auroc").quality
    assert quality is not None
    assert quality.here == "Accuracy: 85.0 % on this site's 50 samples, version 63"


@pytest.mark.parametrize(
    ("saved", "error", "expected"),
    [
        (0.07, 0.02, "federation helps"),
        (-0.07, 0.02, "local-only training is better"),
        (0.05, 0.02, "too few samples to compare"),
        (0.0, 0.0, "too few samples to compare"),
    ],
)
def test_quality_compares_federated_with_local_only_training(saved: float, error: float, expected: str) -> None:
    local_only, federated, personalized = (Metrics(accuracy, 0.1, 59) for accuracy in (0.911, 0.922, 0.918))
    digest = "sha256:" + 64 * "0"
    gain = Gain(digest, federated, local_only, personalized, saved=saved, error=error)
    quality = healthy(
        here=LocalEvaluationView(62, federated, gain), studies=[replace(study(), epsilon=2.0)], study="digits"
    ).quality
    assert quality is not None
    assert quality.here == f"92.2 % on this site's 59 samples; local only 91.1 %, personalized 91.8 %: {expected}"
    reason = "all its rows are of one class"
    quality = healthy(here=LocalEvaluationView(62, federated, Gain(digest, federated, why=reason))).quality
    assert quality is not None
    assert quality.here == f"92.2 % on this site's 59 samples; no local model: {reason}"


def test_quality_mentions_dp_noise() -> None:
    noisy = replace(study("digits", "training"), epsilon=2.0)
    quality = healthy(judged=EvaluationView(62, Metrics(0.9, 0.1, 50)), study="digits", studies=[noisy]).quality
    assert quality is not None
    assert quality.detail == "version 62, on 50 pooled samples, with DP noise"


def test_trend_compares_latest_model_with_best() -> None:
    best = EvaluationView(40, replace(classification_metrics(40), accuracy=0.97))
    worse, equal = (EvaluationView(62, replace(classification_metrics(62), accuracy=share)) for share in (0.91, 0.9695))
    assert healthy(best=best, judged=worse).trend == "Version 40 was better: 97.0 % accuracy."
    assert healthy(best=best, judged=equal).trend == "Version 62 is on par with the best, version 40."
    few = EvaluationView(62, replace(worse.metrics, accuracy=0.93, samples=270))
    assert "on par with" in healthy(best=EvaluationView(40, replace(few.metrics, accuracy=0.96)), judged=few).trend
    fresh = EvaluationView(1, classification_metrics(1))
    for judged in (None, fresh):
        assert healthy(best=None, judged=judged).trend == "No trained model has been evaluated yet."
    model = healthy().model
    assert model is not None
    rolled_back = replace(model, rolled_back_to=3, because="an operator asked for it")
    assert healthy(model=rolled_back).trend == "Rolled back to version 3: an operator asked for it."


def test_problem_duration_resets_once_problem_clears() -> None:
    tracker = FirstSeenTracker()
    full, recovered = replace(missing("disk"), problems=[]), replace(healthy(), problems=[])
    ages = []
    for seconds, status in ((0.0, full), (5.0, full), (6.0, recovered), (9.0, full), (10.0, full)):
        dated = tracker.add_durations(diagnose(status), Monotonic(seconds))
        ages.append([problem.since_s for problem in dated.problems])
        assert dated.nodes["node4"].since_s == next(iter(ages[-1]), None)
    assert ages == [[0.0], [5.0], [], [0.0], [1.0]]


def _clocks(**ahead: float) -> Status:
    return healthy(nodes={node: node_view(node, clock_ahead_s=by) for node, by in ahead.items()})


@pytest.mark.parametrize(
    ("status", "node", "expected"),
    [
        (_clocks(node0=0, node1=0, node2=10_800), "node2", "The clock of node2 is 3 h 0 min ahead of the others."),
        (_clocks(node0=0, node1=600, node2=601), "node0", "The clock of node0 is 10 min behind the others."),
        (_clocks(node0=0, node1=-600), None, "The clocks of node0 and node1 differ by 10 min."),
        (_clocks(node0=0, node1=0, node2=900, node3=900), None, "The clocks of node0, node1, node2 and node3 differ"),
    ],
)
def test_clock_skew_blames_node_only_if_majority_agrees(status: Status, node: str | None, expected: str) -> None:
    [problem] = status.problems
    assert problem.node == node
    assert problem.what.startswith(expected)
    assert ("cannot tell" in problem.todo) == (node is None)


def test_small_clock_skew_and_skew_of_down_node_are_ignored() -> None:
    assert _clocks(node0=0, node1=100, node2=-100).problems == []
    peers = {**dict.fromkeys(NODES[1:], "up"), "node4": "down"}
    nodes = {**{node: node_view(node) for node in NODES}, "node4": node_view("node4", clock_ahead_s=9000)}
    assert _kinds(healthy(peers=peers, nodes=nodes)) == ["site-down"]


def test_peer_disk_and_certificate_problems_are_attributed_to_peer() -> None:
    nodes = {node: node_view(node) for node in NODES}
    nodes["node3"] = node_view("node3", disk=DiskView(3 * 10**8, 10**11), certificate_expires_in_days=12.2)
    disk, certificate = healthy(nodes=nodes).problems
    assert (disk.what, disk.node, disk.on) == ("The disk of node3 has only 300 MB left.", "node3", "node3")
    assert (certificate.what, certificate.on) == ("The certificate of node3 expires in 12 days.", "node3")


def test_cluster_name_conflict_without_majority_lists_all_names() -> None:
    status = healthy(nodes={"node0": node_view("node0"), "node1": node_view("node1", cluster="hospital")})
    [problem] = status.problems
    assert problem.what.endswith("cluster name: hospitals on node0, hospital on node1.")
    assert problem.node is None


def test_learner_does_not_count_toward_fault_tolerance() -> None:
    status = healthy(peers={"node1": "up", "node2": "down", "new": "up"}, voters=["node0", "node1", "node2"], sites={})
    assert (status.spare, status.nodes["new"].text) == (0, "is joining and catching up")
    assert status.outlook[0] == "One more failure stops the cluster: node0 or node1."


@pytest.mark.parametrize("entry", [faults.LOST_ENTRIES, faults.CONFLICTING_VOTES])
def test_log_fault_is_attributed_to_affected_node(entry) -> None:
    status = healthy(faults=[Fault(entry, node="node2", previous=120, current=40)])
    [problem] = status.problems
    assert (problem.kind, problem.node, problem.command) == ("fault-log of node2", "node2", "")
    finding = problem.what.removeprefix("The log of node2: ").removesuffix(".")
    assert status.faults[0].startswith(f"log of node2: {finding}")
    assert status.faults[0].endswith(problem.todo[1:-1])


@pytest.mark.parametrize(("error", "command"), [(DiskFullError, "df -h"), (StateError, "journalctl")])
def test_training_fault_points_to_the_disk_only_if_that_is_full(error, command) -> None:
    [problem] = healthy(faults=[Fault.from_error("training", error("can't store the update"))]).problems
    assert problem.kind == "fault-training"
    assert problem.command.startswith(command)


def test_node_unreachable_only_from_leader_is_not_reported_as_down() -> None:
    [problem] = missing("down").problems
    assert problem.what == "node2 cannot reach node4, but node0 can."
    assert "Start" not in problem.todo


@pytest.mark.parametrize("leader", ["node0", None])
def test_node_that_just_reconnected_is_not_reported_as_network_problem(leader: str | None) -> None:
    sites = {**healthy().sites, "node4": SiteView.missing("down")}
    assert [problem for problem in healthy(sites=sites, leader=leader).problems if problem.node == "node4"] == []


def test_node_down_with_full_disk_is_reported_as_disk_problem() -> None:
    sites = {**healthy().sites, "node4": SiteView.missing("disk")}
    [problem] = healthy(sites=sites, peers={**dict.fromkeys(NODES[1:], "up"), "node4": "down"}).problems
    assert (problem.kind, problem.what) == ("site-disk", "node4 is missing: its disk is full.")


@pytest.mark.parametrize("text", ["no trainer is connected", "no trainer is connected: start one"])
def test_trainer_fault_gets_standard_remedy_with_or_without_its_own(text: str) -> None:
    [problem] = healthy(faults=[error_fault("trainer", text)]).problems
    assert (problem.what, problem.on) == ("No trainer is connected.", "node0")
    assert problem.todo.startswith("Start the trainer on node0.")


@pytest.mark.parametrize(("days", "expected"), [(9, []), (7, [("certificate", "node1"), ("authority", "node0")])])
def test_expiry_of_short_lived_certificates_is_reported_to_their_owners(days, expected):
    own = CertificateView(4e9, 900.0, time.time() + days * DAY, 1000.0, 32.0, has_own_authority=True)
    nodes = healthy().nodes
    nodes["node1"] = replace(nodes["node1"], certificate_expires_in_days=days, certificate_lifetime_days=32.0)
    assert [(each.kind, each.on) for each in healthy(certificate=own, nodes=nodes).problems] == expected
