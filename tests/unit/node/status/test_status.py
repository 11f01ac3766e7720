"""A node's status: peer liveness, wait reasons, the summary line and the full view."""

from msgspec.structs import replace

from appliance.cluster.raft.ready import Role
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.studies.provenance import find_origins
from appliance.node.status.builder import summary
from appliance.node.status.model_views import lineage_view
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.node.status.waits import current_waits, waiting_view
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Privacy, Rounds
from appliance.sdk.views.status import WaitingView
from tests.unit.federation.rounds.cores import START, STUDY, change_entry, commit, first_entry, follow, lead, new_core
from tests.unit.federation.rounds.entries import INITIAL_MODEL, model
from tests.unit.node.status.status_helpers import _at, _liveness, _status

# --- peers ------------------------------------------------------------------------------------------------------------


def test_peers_start_down_and_transitions_are_reported() -> None:
    peers = PeerLiveness(("node1", "node2"), START)
    assert peers.states() == {"node1": "down", "node2": "down"}
    assert peers.observe(frozenset({"node1"}), _at(1.0)) == (frozenset({"node1"}), frozenset())
    assert peers.observe(frozenset({"node1"}), _at(2.0)) == (frozenset(), frozenset())
    assert peers.observe(frozenset({"node2"}), _at(3.0)) == (frozenset({"node2"}), frozenset({"node1"}))
    assert peers.states() == {"node1": "down", "node2": "up"}
    assert peers.live == {"node2"}


def test_describe_down_names_peers_and_longest_downtime() -> None:
    peers = PeerLiveness(("node1", "node2", "node3", "node4"), START)
    peers.observe(frozenset({"node1", "node2", "node3", "node4"}), START)
    assert peers.describe_down(_at(40.0)) == ""
    peers.observe(frozenset({"node1", "node2", "node4"}), _at(10.0))
    assert peers.describe_down(_at(40.0)) == "node3 down for 30 s"
    peers.observe(frozenset({"node1", "node2"}), _at(20.0))
    assert peers.describe_down(_at(40.0)) == "node3 and node4 down for 30 s"
    peers.observe(frozenset(), _at(30.0))
    assert peers.describe_down(_at(40.0)) == "node1, node2, node3 and node4 down for 30 s"


# --- waits ------------------------------------------------------------------------------------------------------------


def test_wait_without_leader_shows_live_and_required_nodes() -> None:
    waits = current_waits(new_core(), _liveness("node1"), _at(7.0))
    assert waits[0] == (
        "node",
        WaitReason("waiting for a leader: 2 of 3 nodes up, 2 needed; node2 down for 7 s", START, None),
    )
    assert [component for component, _ in waits] == ["node", "participant"]


def test_follower_reports_only_participant_wait() -> None:
    core = new_core()
    follow(core)
    assert [component for component, _ in current_waits(core, _liveness("node1"), START)] == ["participant"]


def test_waiting_leader_names_down_peers() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    core.on_entries_committed([commit(model(0)), first_entry(1)], START)
    core.on_live_peers_changed(frozenset({"node1"}), START)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    [(component, wait), _] = current_waits(core, _liveness("node1"), _at(2.0))
    assert component == "aggregator"
    assert wait.reason.endswith("it waits for node2 to return; node2 down for 2 s")
    assert (wait.since, wait.until) == (START, _at(8.0))


def test_preparing_leader_does_not_name_down_peers() -> None:
    core = new_core()
    lead(core)
    [(_, wait), _] = current_waits(core, _liveness(), START)
    assert "down" not in wait.reason


def test_waiting_view_uses_seconds_relative_to_now() -> None:
    wait = WaitReason("x", _at(1.0), _at(9.0))
    view = waiting_view("node", wait, _at(4.0))
    assert (view.who, view.reason, view.since_s, view.until_s) == ("node", "x", 3.0, 5.0)
    assert waiting_view("node", wait, _at(20.0)).until_s == 0.0
    assert waiting_view("node", WaitReason("x", _at(1.0), None), START).until_s is None
    assert waiting_view("node", wait, START).since_s == 0.0


# --- full status ------------------------------------------------------------------------------------------------------


def test_summary_line_for_each_role() -> None:
    core, peers = new_core(), _liveness("node1")
    assert summary(core, peers) == "follower in term 0, no leader, 1/2 peers up"
    core.on_role_changed(Role.CANDIDATE, 1, None, START)
    assert summary(core, peers) == "candidate in term 1, no leader, 1/2 peers up"
    follow(core, "node1", 2)
    core.on_entries_committed([commit(model(0))], START)
    assert summary(core, peers) == "follower of node1 in term 2, round 1, 1/2 peers up"
    core.on_role_changed(Role.LEADER, 3, "node0", START)
    assert summary(core, peers) == "leader of term 3, round 1, 1/2 peers up"


def test_status_of_a_new_node() -> None:
    status = _status(new_core(), _liveness())
    assert (status.role, status.term, status.leader, status.ready) == ("follower", 0, None, False)
    assert (status.participant, status.aggregator, status.model) == ("active", "inactive", None)
    assert (status.round, status.period_left_s, status.progress) == (0, None, None)
    assert status.faults == ["state: disk full", "training: no data"]
    assert 29.9 <= status.certificate.expires_in_days <= 30.0
    assert status.uptime_s == 10.0


def test_status_of_a_leader() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    core.on_entries_committed([commit(model(0)), first_entry(1)], START)
    status = _status(core, _liveness("node1"))
    assert (status.role, status.leader, status.ready, status.aggregator) == ("leader", "node0", True, "active")
    assert status.model is not None
    assert (status.model.version, status.model.digest) == (0, model(0).digest)
    assert (status.round, status.period_left_s) == (1, 30.0)
    assert status.peers == {"node1": "up", "node2": "down"}


def test_rollback_shows_metrics_of_restored_model() -> None:
    core = new_core()
    core.on_entries_committed([commit(model(0)), commit(model(1, judged=Metrics(0.9, 0.2, 100)))], START)
    newest = _status(core, _liveness()).model
    assert newest is not None
    assert (newest.version, newest.accuracy, newest.loss) == (1, None, None)
    core.on_entries_committed([commit(model(2, "m0", base="m1", rolled_back_to=0))], START)
    newest = _status(core, _liveness()).model
    assert newest is not None
    assert (newest.version, newest.accuracy, newest.loss) == (2, 0.9, 0.2)


def test_study_views_show_state_and_description() -> None:
    core = new_core(study=replace(STUDY, rounds=Rounds(last=1)))
    unapproved = replace(STUDY, name="asked")
    core.on_entries_committed(
        [
            *(
                change_entry(StartStudy(replace(STUDY, name=name), INITIAL_MODEL), "node0")
                for name in ("asked", "paused")
            ),
            change_entry(SetApproval("asked", unapproved.digest, approves=False), "node2"),
            change_entry(SetStudyState("paused", "pause")),
        ],
        START,
    )
    states = {study.name: (study.state, study.text) for study in _status(core, _liveness("node1", "node2")).studies}
    assert states == {
        "digits": ("waiting", "is starting"),
        "asked": ("waiting", "is waiting for approvals: it has 1 of 2"),
        "paused": ("paused", "paused: an operator at node1 paused it"),
    }
    texts: list[str] = []
    for entry in (model(0), model(1), model(2, "m1", base="m1", version=1, is_tally=True)):
        core.on_entries_committed([commit(entry)], START)
        texts.append(_status(core, _liveness("node1", "node2")).studies[0].text)
    assert texts == [
        "is training: round 1 of 1",
        "is finishing: the sites evaluate the final model",
        "finished: it has trained one round; the sites had too few validation rows to evaluate its model, or "
        "reported no metrics",
    ]


def test_study_view_reports_too_few_sites() -> None:
    core = new_core(study=replace(STUDY, rounds=Rounds(quorum=4)))
    [study] = _status(core, _liveness("node1", "node2")).studies
    assert study.text == "is waiting for more sites: a round needs 4, but the cluster has 3"


def test_study_view_reports_spent_privacy_budget() -> None:
    privacy = Privacy("sealed", trusted_sites=True, epsilon=8.0)
    core = new_core(study=replace(STUDY, rounds=Rounds(last=9), privacy=privacy))
    core.on_entries_committed([commit(model(0)), commit(model(1, epsilon=2.2941))], START)
    [state] = core.studies.by_name.values()
    state.initial = replace(state.initial, task="ann 1 (3f1c0b9a7d42)")
    [study] = _status(core, _liveness("node1", "node2")).studies
    assert (study.text, study.epsilon) == ("is training: round 2 of 9; privacy: epsilon 2.3 of 8 for each row", 2.2941)
    [origin] = find_origins(core.studies.by_name).values()
    assert [entry.epsilon_spent for entry in lineage_view(state, origin, (), 0, None)] == [None, 2.2941]
    assert [entry.epsilon_spent for entry in lineage_view(state, origin, (), 0, None, version=0)] == [None]


def test_study_view_names_sites_without_approval() -> None:
    core = new_core(study=None)
    core.on_entries_committed([change_entry(StartStudy(STUDY, INITIAL_MODEL), "node0")], START)
    core.on_entries_committed([change_entry(SetApproval(STUDY.name, STUDY.digest, approves=False), "node2")], START)
    [study] = _status(core, _liveness("node1", "node2")).studies
    assert (study.lacks, study.approvals) == (1, "not approved by node1; refused by node2")
    assert {name: site.reason for name, site in study.sites.items()} == {
        "node0": "",
        "node1": "it has not approved the study",
        "node2": "it has refused the study",
    }


def test_wait_deadlines_are_finite() -> None:
    """JSON has no infinity: msgspec writes null instead, which a client would read as "no deadline"."""
    for core in (new_core(), new_core()):
        lead(core)
        core.resign(START)
        for wait in _status(core, _liveness()).waiting:
            assert wait.until_s is None or wait.until_s < 1e9


def test_non_member_reports_reason_and_is_not_ready() -> None:
    core = new_core(is_joining=True)
    core.on_members_changed(frozenset({"node1", "node2"}), _at(2.0), is_member=False)
    [(component, wait), _] = current_waits(core, _liveness("node1"), START)
    reason = "waiting to be let into the cluster: p2pfl-node member add node0 --host HOST, on any other node"
    assert (component, wait.reason, wait.since) == ("node", reason, START)
    assert summary(core, _liveness("node1")) == "waiting to be let into the cluster"
    follow(core)
    assert not _status(core, _liveness("node1")).ready

    core.on_members_changed(frozenset({"node1", "node2"}), _at(4.0), is_member=True)
    status = _status(core, _liveness("node1"))
    assert (status.ready, status.leader, [wait.who for wait in status.waiting]) == (True, "node1", ["participant"])

    core.on_members_changed(frozenset({"node1", "node2"}), _at(7.0), is_member=False)
    status = _status(core, _liveness("node1"))
    assert (status.ready, status.leader, status.summary) == (False, None, "removed from the cluster")
    assert status.waiting[0] == WaitingView("node", "removed from the cluster", 3.0, None)


def test_removed_peer_that_is_still_connected_triggers_no_peer_up_event() -> None:
    peers = _liveness("node1", "node2")
    for second in (1.0, 2.0):
        peers.set_peers(("node1",), _at(second))
        assert peers.observe(frozenset({"node1", "node2"}), _at(second)) == (frozenset(), frozenset())
        assert peers.states() == {"node1": "up"}


def test_set_peers_adds_and_removes_tracked_peers() -> None:
    peers = _liveness("node1")
    peers.set_peers(("node2", "node3"), _at(5.0))
    assert peers.states() == {"node2": "down", "node3": "down"}
    assert peers.live == frozenset()
    assert peers.describe_down(_at(6.0)) == "node2 and node3 down for 6 s"
