"""What a status advises: problems with a cure and a beginning, and what breaks next."""

import time

import pytest
from msgspec.structs import replace

from appliance.common.absence import ABSENCE_TEXTS, Absence
from appliance.common.ids import Monotonic
from appliance.common.model_metadata import Gain, Metrics
from appliance.operator.diagnostics import FirstSeenTracker, diagnose
from appliance.operator.views import (
    CertificateView,
    DiskView,
    EvaluationView,
    LocalEvaluationView,
    QualityView,
    SiteView,
    Status,
)
from tests.browser.scenes import DAY, NODES, SCENES, healthy, machine, metrics_of, missing, study


def _kinds(status: Status) -> list[str]:
    return [problem.kind for problem in status.problems]


def test_a_healthy_cluster_has_no_problem() -> None:
    status = healthy()
    assert (status.problems, set(status.must_be_zero.values()), status.verdict) == ([], {0}, "All is well.")


@pytest.mark.parametrize("absence", sorted(set(ABSENCE_TEXTS) - {"hours", "repeated"}))
def test_every_reason_to_be_missing_has_a_cure(absence: Absence) -> None:
    [problem] = missing(absence).problems
    assert (problem.kind, problem.node) == (f"site-{absence}", "node4")
    assert "node4" in problem.todo
    assert problem.on == "node4"
    assert problem.command or absence == "privacy"
    assert not problem.stops


def _elsewhere(status: Status) -> Status:
    """Return the same cluster as ``init`` makes it: no node is a service."""
    return diagnose(
        replace(status, nodes={node: replace(each, is_service=False) for node, each in status.nodes.items()})
    )


@pytest.mark.parametrize("scene", SCENES)
def test_commands_exist_where_they_are_to_be_typed(scene: str) -> None:
    status = SCENES[scene]()
    assert all(problem.on for problem in status.problems if problem.command)
    for problem in _elsewhere(status).problems:
        assert problem.command.split()[:1] in ([], ["p2pfl-node"], ["df"], ["timedatectl"])
        assert "p2pfl-" not in problem.command.removeprefix("p2pfl-node")


def test_whoever_rests_in_its_training_hours_is_no_problem() -> None:
    status = missing("hours")
    assert (status.problems, status.nodes["node4"].state) == ([], "resting")


@pytest.mark.parametrize(
    ("undecided", "refused", "said"),
    [
        (NODES[2:], (), ("one of node2, node3 and node4", "p2pfl-node study approve loans")),
        (NODES[4:], NODES[2:4], ("node4", "p2pfl-node study approve loans")),
        ((), NODES[2:], ("any node", "p2pfl-node study stop loans")),
    ],
)
def test_a_study_that_lacks_one_approval(
    undecided: tuple[str, ...], refused: tuple[str, ...], said: tuple[str, str]
) -> None:
    status = healthy(studies=[study("loans", "waiting", undecided=undecided, refused=refused, lacks=1)])
    assert [(problem.on, problem.command) for problem in status.problems if problem.study == "loans"] == [said]


@pytest.mark.parametrize(
    ("members", "down", "said"),
    [
        (1, 0, "This cluster has one node. If it fails, training stops."),
        (3, 0, "One more node may fail, and training goes on. A second failure stops the cluster."),
        (3, 1, "One more failure stops the cluster: node0 or node1."),
        (4, 0, "One more node may fail, and training goes on. A second failure stops the cluster."),
        (5, 0, "2 more nodes may fail, and training goes on."),
        (5, 3, "Training goes on by itself as soon as 3 of 5 nodes are up."),
    ],
)
def test_how_many_failures_are_left(members: int, down: int, said: str) -> None:
    names = [f"node{number}" for number in range(1, members)]
    peers = {name: "down" if name in names[len(names) - down :] else "up" for name in names}
    status = healthy(peers=peers, sites={}, leader=None if members - down <= members // 2 else "node0")
    assert status.outlook[0] == said


@pytest.mark.parametrize(
    ("needs", "down", "verdict", "said"),
    [
        (3, 0, "All is well.", "2 more nodes may fail, and training goes on."),
        (4, 0, "All is well.", "One more node may fail, and training goes on."),
        (5, 0, "All is well.", "If one more site fails, training waits for it."),
        (4, 1, "node4 is missing.", "If one more site fails, training waits for it."),
        (5, 1, "Training waits for node4.", "Training goes on by itself as soon as node4 can take part."),
        (
            4,
            2,
            "Training waits for node3 and node4.",
            "Training goes on by itself as soon as one of node3 and node4 can take part.",
        ),
    ],
)
def test_a_study_may_need_more_sites_than_consensus_needs_nodes(needs: int, down: int, verdict: str, said: str) -> None:
    peers = {name: "down" if name in NODES[5 - down :] else "up" for name in NODES[1:]}
    status = healthy(peers=peers, studies=[replace(study("loans", "training"), needs=needs)])
    assert (status.verdict, status.outlook[0]) == (verdict, said)
    assert [problem.stops for problem in status.problems] == [verdict.startswith("Training waits")] * down


def test_without_a_majority_the_cure_is_said_once() -> None:
    status = SCENES["minority"]()
    assert _kinds(status) == ["no-majority"]
    assert status.problems[0].stops
    assert status.must_be_zero == {"nodes down": 3, "sites missing": 0, "other problem": 1}


def test_what_stops_the_cluster_comes_first() -> None:
    status = healthy(faults=["training: no data"], leader=None, leader_since_s=60.0)
    assert _kinds(status) == ["no-leader", "fault-training"]


def test_an_election_is_no_problem_until_it_takes_too_long() -> None:
    electing = healthy(leader=None, leader_since_s=3.0)
    assert (electing.problems, electing.verdict) == ([], "An election is under way.")
    stuck = healthy(leader=None, leader_since_s=30.0)
    assert (_kinds(stuck), stuck.verdict) == (["no-leader"], "Training has stopped.")


def test_a_removed_node_is_told_how_to_come_back() -> None:
    [problem] = healthy(is_member=False, leader=None).problems
    assert problem.command == "p2pfl-node member add node0 --host HOST"


def test_a_new_node_with_other_members_in_its_file_is_told_so_and_not_to_be_added() -> None:
    told = "members: node1 says that others vote than cluster.members names"
    [problem] = healthy(is_member=False, leader=None, faults=[told]).problems
    assert problem.what == "node0: node1 says that others vote than cluster.members names."
    assert "those of p2pfl-node member list" in problem.todo


def test_a_sites_own_fault_is_said_once_on_its_own_node() -> None:
    sites = {**dict.fromkeys(NODES, SiteView("finished")), "node0": SiteView("missing", ABSENCE_TEXTS["task"])}
    status = healthy(sites=sites, faults=["training: no column income"])
    assert _kinds(status) == ["fault-training"]
    assert status.nodes["node0"].text == "is missing: its task failed"


def test_time_and_space_run_out_with_notice() -> None:
    now = time.time()
    status = healthy(
        certificate=CertificateView(now + 1.5 * DAY, 1.5, now + 60 * DAY), disk=DiskView(4 * 10**8, 10**11)
    )
    assert [problem.what for problem in status.problems] == [
        "The disk of node0 has only 400 MB left.",
        "The certificate of node0 ends in 36 hours.",
        "The cluster's certificate authority ends in 60 days. All certificates end with it.",
    ]
    ended = healthy(certificate=CertificateView(now - 1.0, 0.0, now + 3000 * DAY))
    assert [(problem.what, problem.stops) for problem in ended.problems] == [
        ("The certificate of node0 has ended.", True)
    ]


def test_a_round_that_all_still_train_in_names_nobody() -> None:
    status = healthy(sites=dict.fromkeys(NODES, SiteView("training")))
    assert status.underway == "Round 64: all 5 sites are training."


def test_a_model_that_never_finds_a_rare_class_is_seen_through() -> None:
    """Of 1,000 loans one is refused: 99.9 % right answers, and it finds none."""
    judged = EvaluationView(62, Metrics(0.999, 0.01, 1000, f1=0.0, auroc=0.5, average_precision=0.001))
    quality = healthy(judged=judged, here=None).quality
    assert quality == QualityView("Right answers", "99.9 %", "F1 0.0 %; version 62, on 1,000 rows of all sites")
    quality = healthy(judged=judged, here=None, watch="auroc").quality
    assert quality == QualityView("AUROC", "50.0 %", "F1 0.0 %; version 62, on 1,000 rows of all sites")
    quality = healthy(judged=EvaluationView(62, Metrics(0.9, 0.1, 50)), here=None, watch="auroc").quality
    assert quality == QualityView("Right answers", "90.0 %", "version 62, on 50 rows of all sites"), "no classification"


def test_why_a_node_is_down_and_who_would_part() -> None:
    ways = {
        "node1": "direct",
        "node2": "through node1",
        "node3": "connection refused",
        "node4": "through node1 and node5",
        "node5": "direct",
    }
    network = replace(healthy().network, ways=ways)
    peers = dict.fromkeys(ways, "up") | {"node3": "down"}
    sites = {**healthy().sites, "node3": SiteView("missing", ABSENCE_TEXTS["down"])}
    found = {each.kind: each for each in healthy(network=network, peers=peers, sites=sites).problems}
    assert found["site-down"].todo.startswith("node0 can't reach it: connection refused. Start node3.")
    assert found["one-way"].what == "node0 and node2 reach each other only through node1."
    assert found["one-way"].todo == "Open the mesh port of one more site, or they part when node1 stops."
    assert not healthy(network=network, uptime_s=5.0).problems, "they may still find other ways"
    parted = [each.what for each in healthy(network=network, liars=2).problems]
    assert parted[-1] == "node0 and node4 reach each other only through node1 and node5.", "both may lie"


def test_how_good_it_is_at_this_site() -> None:
    judged = EvaluationView(62, Metrics(0.9, 0.1, 1000, f1=0.8, auroc=0.95))
    here = LocalEvaluationView(62, Metrics(0.85, 0.1, 1200, f1=0.7, auroc=0.91))
    quality = healthy(judged=judged, here=here, watch="auroc").quality
    assert quality is not None
    assert quality.here == "91.0 % on the 1,200 rows of this site"
    # It has no row of one class, and the others still judge the newest model.
    here = LocalEvaluationView(63, Metrics(0.85, 0.1, 50))
    quality = healthy(judged=judged, here=here, watch="auroc").quality
    assert quality is not None
    assert quality.here == "Right answers: 85.0 % on the 50 rows of this site, version 63"


@pytest.mark.parametrize(
    ("saved", "error", "said"),
    [
        (0.07, 0.02, "joining pays"),
        (-0.07, 0.02, "alone it does better"),
        (0.05, 0.02, "too few rows to tell whether joining pays"),
        (0.0, 0.0, "too few rows to tell whether joining pays"),
    ],
)
def test_what_joining_is_worth_to_this_site(saved: float, error: float, said: str) -> None:
    alone, together, own = (Metrics(accuracy, 0.1, 59) for accuracy in (0.911, 0.922, 0.918))
    digest = "sha256:" + 64 * "0"
    gain = Gain(digest, together, alone, own, saved=saved, error=error)
    quality = healthy(
        here=LocalEvaluationView(62, together, gain), studies=[replace(study(), epsilon=2.0)], study="digits"
    ).quality
    assert quality is not None
    assert quality.here == f"92.2 % on the 59 rows of this site; alone 91.1 %, with its own part 91.8 %: {said}"
    why = "all its rows are of one class"
    quality = healthy(here=LocalEvaluationView(62, together, Gain(digest, together, why=why))).quality
    assert quality is not None
    assert quality.here == f"92.2 % on the 59 rows of this site; it has no model of its own: {why}"


def test_what_has_noise_is_said_to_have_it() -> None:
    noisy = replace(study("digits", "training"), epsilon=2.0)
    quality = healthy(judged=EvaluationView(62, Metrics(0.9, 0.1, 50)), study="digits", studies=[noisy]).quality
    assert quality is not None
    assert quality.detail == "version 62, on 50 rows of all sites, with noise"


def test_whether_the_model_gets_better() -> None:
    best = EvaluationView(40, replace(metrics_of(40), accuracy=0.97))
    worse, equal = (EvaluationView(62, replace(metrics_of(62), accuracy=share)) for share in (0.91, 0.9695))
    assert healthy(best=best, judged=worse).trend == "Version 40 was better: 97.0 % right answers."
    assert healthy(best=best, judged=equal).trend == "Version 62 is as good as the best one, version 40."
    few = EvaluationView(62, replace(worse.metrics, accuracy=0.93, samples=270))
    assert "as good as" in healthy(best=EvaluationView(40, replace(few.metrics, accuracy=0.96)), judged=few).trend
    fresh = EvaluationView(1, metrics_of(1))
    assert {healthy(best=None, judged=judged).trend for judged in (None, fresh)} == {"No trained model is judged yet."}
    model = healthy().model
    assert model is not None
    back = replace(model, rolled_back_to=3, because="an operator asked for it")
    assert healthy(model=back).trend == "Training went back to version 3: an operator asked for it."


def test_a_problem_lasts_until_it_is_solved() -> None:
    since = FirstSeenTracker()
    full, well = replace(missing("disk"), problems=[]), replace(healthy(), problems=[])
    ages = []
    for seconds, status in ((0.0, full), (5.0, full), (6.0, well), (9.0, full), (10.0, full)):
        dated = since.add_durations(diagnose(status), Monotonic(seconds))
        ages.append([problem.since_s for problem in dated.problems])
        assert dated.nodes["node4"].since_s == next(iter(ages[-1]), None)
    assert ages == [[0.0], [5.0], [], [0.0], [1.0]]


def _clocks(**ahead: float) -> Status:
    return healthy(nodes={node: machine(node, clock_ahead_s=by) for node, by in ahead.items()})


@pytest.mark.parametrize(
    ("status", "node", "said"),
    [
        (_clocks(node0=0, node1=0, node2=10_800), "node2", "The clock of node2 is 3 h 0 min ahead of the others."),
        (_clocks(node0=0, node1=600, node2=601), "node0", "The clock of node0 is 10 min behind the others."),
        (_clocks(node0=0, node1=-600), None, "The clocks of node0 and node1 differ by 10 min."),
        (_clocks(node0=0, node1=0, node2=900, node3=900), None, "The clocks of node0, node1, node2 and node3 differ"),
    ],
)
def test_most_clocks_are_right_or_nobody_knows(status: Status, node: str | None, said: str) -> None:
    [problem] = status.problems
    assert problem.node == node
    assert problem.what.startswith(said)
    assert ("does not know" in problem.todo) == (node is None)


def test_clocks_that_differ_little_or_are_not_heard_any_more_are_no_problem() -> None:
    assert _clocks(node0=0, node1=100, node2=-100).problems == []
    peers = {**dict.fromkeys(NODES[1:], "up"), "node4": "down"}
    nodes = {**{node: machine(node) for node in NODES}, "node4": machine("node4", clock_ahead_s=9000)}
    assert _kinds(healthy(peers=peers, nodes=nodes)) == ["site-down"]


def test_what_a_node_says_of_its_machine_is_said_of_that_node() -> None:
    nodes = {node: machine(node) for node in NODES}
    nodes["node3"] = machine("node3", disk=DiskView(3 * 10**8, 10**11), certificate_expires_in_days=12.2)
    disk, certificate = healthy(nodes=nodes).problems
    assert (disk.what, disk.node, disk.on) == ("The disk of node3 has only 300 MB left.", "node3", "node3")
    assert (certificate.what, certificate.on) == ("The certificate of node3 ends in 12 days.", "node3")


def test_without_a_majority_for_a_name_of_the_cluster_all_are_told() -> None:
    status = healthy(nodes={"node0": machine("node0"), "node1": machine("node1", cluster="hospital")})
    [problem] = status.problems
    assert problem.what == "The nodes don't agree on the cluster's name: hospitals on node0, hospital on node1."
    assert problem.node is None


def test_a_node_that_is_let_in_has_no_vote_yet() -> None:
    status = healthy(peers={"node1": "up", "node2": "down", "new": "up"}, voters=["node0", "node1", "node2"], sites={})
    assert (status.spare, status.nodes["new"].text) == (0, "is new, and catches up")
    assert status.outlook[0] == "One more failure stops the cluster: node0 or node1."


@pytest.mark.parametrize(
    ("fault", "what", "todo"),
    [
        (
            "it went back from entry 120 to entry 40, as node1 noticed: somebody emptied its folder. Wait",
            "The log of node2: it went back from entry 120 to entry 40, as node1 noticed.",
            "Somebody emptied its folder. Wait.",
        ),
        (
            "it and this node's log hold different committed entries, for a reason. Of the two, take one: do it",
            "The log of node2: it and node0's log hold different committed entries, for a reason.",
            "Of the two, take one: do it.",
        ),
    ],
)
def test_a_log_that_went_back_is_told_of_its_own_node(fault: str, what: str, todo: str) -> None:
    [problem] = healthy(faults=[f"log of node2: {fault}"]).problems
    assert (problem.what, problem.todo, problem.node, problem.command) == (what, todo, "node2", "")


def test_a_node_that_only_the_leader_does_not_hear_is_not_down() -> None:
    [problem] = missing("down").problems
    assert problem.what == "node2 does not hear node4, and node0 does."
    assert "Start" not in problem.todo


@pytest.mark.parametrize("leader", ["node0", None])
def test_no_network_is_blamed_for_a_node_that_is_just_back(leader: str | None) -> None:
    sites = {**healthy().sites, "node4": SiteView("missing", ABSENCE_TEXTS["down"])}
    assert [problem for problem in healthy(sites=sites, leader=leader).problems if problem.node == "node4"] == []


def test_a_node_that_ended_for_a_full_disk_needs_space_and_no_start() -> None:
    sites = {**healthy().sites, "node4": SiteView("missing", ABSENCE_TEXTS["disk"])}
    [problem] = healthy(sites=sites, peers={**dict.fromkeys(NODES[1:], "up"), "node4": "down"}).problems
    assert (problem.kind, problem.what) == ("site-disk", "node4 is missing: its disk is full.")


@pytest.mark.parametrize("text", ["no trainer asks for work", "no trainer asks for work: start one"])
def test_a_fault_may_have_no_cure_of_its_own(text: str) -> None:
    [problem] = healthy(faults=[f"trainer: {text}"]).problems
    assert (problem.what, problem.on) == ("no trainer asks for work.", "node0")
    assert problem.todo == "Start the trainer of node0. Its log says why it ended."
