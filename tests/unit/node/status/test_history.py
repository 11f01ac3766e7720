"""``History``: the operator's list of events, merged from recorded events and the studies' state."""

from appliance.common.ids import compute_digest
from appliance.federation.rounds.change_texts import describe_change
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.history import MAX_EVENTS, History
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import Change, CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.study import InitialModel, Study

DIGEST = compute_digest(b"first")
STUDY = Study("loans")


def _texts(history: History, *studies: StudyState) -> list[str]:
    replicated = Studies()
    replicated.by_name = {state.study.name: state for state in studies}
    return [event.text for event in history.events(replicated)]


def test_events_are_merged_in_time_order() -> None:
    history = History()
    history.add(50.0, "node2 leads term 3")
    changes: dict[float, Change] = {
        10.0: StartStudy(STUDY, InitialModel(DIGEST)),
        20.0: SetApproval("loans", DIGEST, approves=True),
        60.0: SetStudyState("loans", "pause"),
    }
    for at, change in changes.items():
        history.add(at, describe_change(CommittedChange(bytes(16), "node1", at, change)))
    first = GlobalModel("loans", 0, 0, 1, "node0", DIGEST, None, 3, 0, 0, 11.0)
    rollback = GlobalModel(
        *("loans", 1, 1, 1, "node0", DIGEST, DIGEST, 3, 0, 0, 55.0),
        rolled_back_to=0,
        because="an operator asked for it",
    )
    study = StudyState(STUDY, InitialModel(DIGEST), "node1", 10.0, models=[first, rollback])
    assert _texts(history, study) == [
        "node1 starts the study loans",
        "node1 approves the study loans",
        "node2 leads term 3",
        "loans rolled back to version 0: an operator asked for it",
        "node1 pauses the study loans",
    ]


def test_membership_changes_are_recorded() -> None:
    history = History()
    for at, members in enumerate((["a", "b"], ["a", "b", "c"], ["a", "b", "c"], ["c"])):
        history.record_members(members, float(at))
    assert _texts(history) == ["c joined the cluster", "a and b left the cluster"]


def test_history_is_bounded() -> None:
    history = History()
    for at in range(2 * MAX_EVENTS):
        history.add(float(at), f"event {at}")
    assert len(history.events(Studies())) == MAX_EVENTS
    assert _texts(history)[-1] == f"event {2 * MAX_EVENTS - 1}"
