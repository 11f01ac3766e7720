"""The status of an analysis, and of a training beside it."""

from msgspec.structs import replace

from appliance.federation.studies.state import StudyState
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from tests.unit.federation.rounds.cores import START, commit, follow, new_core
from tests.unit.federation.rounds.entries import INITIAL_MODEL, model
from tests.unit.node.status.status_helpers import _status

SITES = ("node1", "node2", "node3")
ANALYSIS = Study("a", task=TaskSettings("statistics", kind="analysis"), privacy=Privacy("sum", sites=SITES))


def _liveness(*live):
    peers = PeerLiveness(SITES, START)
    peers.observe(frozenset(live), START)
    return peers


def _cluster(approvers=SITES, *, is_latest=False):
    """Return the core of node0, which is not one of the analysis's sites, and the analysis."""
    core = new_core(members=4)
    follow(core)
    core.on_entries_committed([commit(model(0)), commit(model(1))], START)
    state = StudyState(ANALYSIS, INITIAL_MODEL, "node1", 0.0, approvals=dict.fromkeys(approvers, True))
    core.studies.by_name["a"] = state
    if is_latest:
        state.lineage.apply(replace(model(0), study="a", absent={"node0": "approval"}))
        state.update_analysis(sites=SITES, sums=3)
        core.studies.latest = "a"
    core.on_live_peers_changed(frozenset(SITES), START)
    core.board.follow(core.studies, START)
    return core, state


def test_only_the_sites_of_an_analysis_are_asked_to_approve():
    status = _status(_cluster(["node1"])[0], _liveness(*SITES))
    [problem] = [each for each in status.problems if each.kind == "approvals"]
    assert (problem.on, problem.command) == ("node2 and node3", "p2pfl-node study approve a")
    assert tuple(status.studies[1].sites) == SITES


def test_analysis_does_not_wait_for_an_endless_study():
    status = _status(_cluster()[0], _liveness(*SITES))
    assert (status.studies[1].behind, status.studies[1].command) == ([], "")
    assert not [each for each in status.problems if each.study]


def test_running_analysis_counts_sums_and_misses_no_other_member():
    status = _status(_cluster(is_latest=True)[0], _liveness(*SITES))
    training, analysis = status.studies
    assert (training.state, training.command, analysis.state) == ("training", "", "training")
    assert all("sum 4" in text.lower() for text in (analysis.text, status.underway))
    assert "node0" not in analysis.sites
    assert not [each for each in status.problems if each.study or each.kind.startswith("site-")]


def test_analysis_names_the_site_that_is_down_while_the_training_continues():
    core, _ = _cluster(is_latest=True)
    core.studies.by_name["digits"].approvals.update(dict.fromkeys(SITES, True))
    status = _status(core, _liveness("node1", "node2"))
    [problem] = [each for each in status.problems if each.study]
    assert (problem.kind, problem.waits_for, problem.stops) == ("analysis-waiting", ["node3"], False)
    assert status.studies[0].state == "training"


def test_finished_analysis_leaves_the_model_and_the_state_of_the_training():
    core, state = _cluster(is_latest=True)
    state.fail_analysis("too few rows")
    status = _status(core, _liveness(*SITES))
    assert (status.study, status.model.digest, status.studies[0].state) == ("digits", model(1).digest, "training")
    assert status.studies[1].has_failed
