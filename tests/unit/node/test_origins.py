"""The node tells its trainer which studies a model descends from, and the other sites what the trainer found."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import compute_digest, start_id
from appliance.federation.studies import ancestry
from appliance.federation.studies.ancestry import find_ancestry, may_have_trained
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state_machine import Studies
from appliance.node.handlers.origins import find_new_origins, find_site_origins
from appliance.node.handlers.overlap_reports import OverlapStore, overlap_notes
from appliance.node.handlers.round_orders import build_work_order
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Amends, Study
from appliance.site.work_orders import UNKNOWN_ORIGIN, Assignment, WorkOrder
from tests.unit.federation.studies.provenance_helpers import History


def origins(log, name, site="node0"):
    """Return a study's origins, by name."""
    studies = log.studies.by_name
    names = {start_id(each.digest, each.started_at): each.study.name for each in studies.values()}
    return {names.get(key, key): value for key, value in find_site_origins(studies, studies[name], site).items()}


def chain(protocol):
    log = History(protocol)
    log.run("a", None)
    assert log.studies.apply_model(replace(log.next_proposal("a"), updates=3))
    log.run("b", None, "study:a", last=0)
    log.run("c", None, "study:b")
    return log


@pytest.fixture
def log():
    return chain(protocol=3)


def test_origins_cover_the_chain_and_say_where_the_site_trained(log):
    assert origins(log, "a") == {}
    assert origins(log, "c") == {"b": False, "a": True}
    assert origins(log, "c", "newcomer") == {"b": False, "a": False}
    state = log.studies.by_name["a"]
    amends = Amends(revision=2, first=state.digest, previous=state.digest)  # so that the study keeps its identity
    state.study = replace(state.study, rounds=Rounds(validation_only=("node0",)), amends=amends)
    assert origins(log, "c") == {"b": False, "a": False}


def test_starting_site_gets_the_origins_that_the_study_will_have(log):
    studies = log.studies.by_name
    found = find_new_origins(log.studies, studies["c"].study, studies["c"].initial.source, "node0")
    assert found == find_site_origins(studies, studies["c"], "node0")


def test_deleted_origin_and_foreign_file_are_unknown(log):
    log.set_state("a", "delete")
    log.run("a", None)
    log.run("d", None, "foreign.safetensors")
    assert origins(log, "c") == {"b": False, UNKNOWN_ORIGIN: True}
    assert origins(log, "d") == {UNKNOWN_ORIGIN: True}


@pytest.mark.parametrize("protocol", [3, 4])
def test_snapshot_has_the_ancestry_only_from_protocol_4(protocol):
    studies = chain(protocol).studies
    assert (b"ancestry" in studies.encode()) == (protocol == 4)
    assert Studies.decode(studies.encode()).encode() == studies.encode()


@pytest.mark.parametrize("protocol", [3, 4])
def test_recorded_ancestry_outlasts_its_studies_and_passes_to_later_ones(protocol):
    log = chain(protocol)
    log.studies.protocol = 4
    log.run("d", None, "study:c")
    before = find_site_origins(log.studies.by_name, log.studies.by_name["d"], "node0")
    assert list(before.values()) == [False, False, True]

    for name in "abc":
        log.set_state(name, "delete")
    log.studies = Studies.decode(log.studies.encode())
    log.run("e", None, "study:d")
    assert origins(log, "d") == before
    assert origins(log, "e") == {"d": False} | before


def test_ancestors_beyond_the_limit_are_unknown(monkeypatch):
    monkeypatch.setattr(ancestry, "MAX_ANCESTORS", 2)
    log = chain(protocol=4)
    log.run("d", None, "study:c")
    assert find_ancestry({}, log.studies.by_name["c"]).is_complete
    assert origins(log, "d") == {"c": False, "b": False, UNKNOWN_ORIGIN: True}


def test_study_from_before_the_upgrade_gets_no_origin_to_remove_rows_for():
    log = History(protocol=2)
    log.run("a", None)
    log.run("b", None, "study:a")
    log.studies.protocol = 3
    assert origins(log, "b") == {UNKNOWN_ORIGIN: True}


@pytest.mark.parametrize(
    ("budget", "reported", "count"), [(None, None, 1), (None, "none", 0), (None, "removed", 1), (1.0, "removed", 0)]
)
def test_note_survives_a_restart_and_covers_a_silent_program_but_no_private_result(
    log, tmp_path, budget, reported, count
):
    log.run("d", budget, "study:a")
    state = log.studies.by_name["d"]
    assignment = Assignment(WorkOrder("judge", 9, "", state.study, started_at=state.started_at, origins={"a": True}))
    OverlapStore(tmp_path / "overlaps").add(assignment.order, reported or assignment.overlap)
    reports = {"node1": OverlapStore(tmp_path / "overlaps").latest}
    assert ["node1" in note for note in overlap_notes(state, reports)] == [True] * count
    assert not [*overlap_notes(log.studies.by_name["c"], reports)]


def test_site_may_have_trained_in_the_rounds_that_a_long_lineage_has_dropped(log):
    state = log.studies.by_name["a"]
    state.approvals["node1"] = True
    models = [replace(model, absent={"node1": "trainer"}) for model in state.lineage.models]
    state.lineage = Lineage(models)
    assert not may_have_trained(state, "node1")

    state.lineage = Lineage([*models, replace(models[-1], version=500, round=500)])
    assert may_have_trained(state, "node1")


def test_member_that_was_admitted_after_the_last_round_has_not_trained(log):
    state = log.studies.by_name["a"]
    state.progress = replace(state.progress, members=("node0", "node1", "node2"))
    for approves in (False, True):
        state.record_decision("newcomer", log.studies.next_round, approves=approves)
        assert not may_have_trained(state, "newcomer")


def test_statistics_round_that_counts_rows_is_no_training():
    log = History()
    request = log.request("a", None)
    study = Study("a", task=request.study.task, privacy=Privacy("sum"))
    assert log.submit("node0", replace(request, study=study)) == ""
    state = log.studies.by_name["a"]
    state.approvals.update(node0=True, node1=True)
    first = log.next_proposal("a")
    state.lineage = Lineage([first])

    def commit(**absent):
        model = replace(first, version=state.lineage.next_version, updates=3, absent=absent)
        state.lineage = Lineage([*state.lineage.models, replace(model, digest=compute_digest(bytes(model.version)))])

    def has_trained(site):
        order = build_work_order(log.studies, state, site, kind="train", round_=9, base=state.digest, min_updates=3)
        return order.has_trained

    commit()
    assert not has_trained("node0")
    commit(node1="trainer")
    assert (has_trained("node0"), has_trained("node1")) == (True, False)
