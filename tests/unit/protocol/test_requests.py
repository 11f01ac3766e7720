"""A change of the studies on its way through the log."""

import msgspec
import pytest

from appliance.common.absence import Absence
from appliance.common.ids import NodeName, compute_digest
from appliance.common.model_metadata import GlobalModel
from appliance.common.settings import TaskSettings
from appliance.common.study import MAX_STUDY_BYTES, InitialModel, Study, find_study_error
from appliance.protocol.requests import CommittedChange, StartStudy
from appliance.raft.messages import check_proposal
from appliance.rounds.studies import MAX_PARTIAL_ENTRIES, Studies
from tests.legacy_entries import parts_of

MODEL = GlobalModel("s", 1, 1, 1, "node0", compute_digest(b"m"), compute_digest(b"b"), 101, 51, 10, 0.0)


def started(length: int, request: int = 1) -> CommittedChange:
    """Return the start of a study whose options have this length."""
    study = Study("s", task=TaskSettings(options={"note": "x" * length}))
    return CommittedChange(
        request.to_bytes(16), "node0", 0.0, StartStudy(study, InitialModel(compute_digest(b"m"), "ann 1"))
    )


@pytest.mark.parametrize("length", [0, 1000, MAX_STUDY_BYTES - 1000])
def test_any_study_that_may_be_started_can_be_committed(length: int) -> None:
    change = started(length)
    assert isinstance(change.change, StartStudy)
    assert find_study_error(change.change.study) == ""
    check_proposal(msgspec.msgpack.encode(change))


@pytest.mark.parametrize("length", [1000, MAX_STUDY_BYTES - 1000])
def test_what_earlier_versions_wrote_in_parts_is_read(length: int) -> None:
    change, studies = started(length), Studies()
    *first, last = parts_of(change)
    for part in first:
        assert studies.reassemble(part) is None
        studies = Studies.decode(studies.encode())  # another node may begin here
    assert studies.reassemble(last) == msgspec.msgpack.encode(change)


def test_a_model_can_be_committed_whoever_is_missing() -> None:
    absent: dict[NodeName, Absence] = {f"node{number}.hospitals.example.org": "approval" for number in range(50)}
    model = msgspec.structs.replace(MODEL, absent=absent)
    check_proposal(msgspec.msgpack.encode(model))


def test_what_a_replaced_leader_left_behind_does_no_harm() -> None:
    studies, first, second = Studies(), parts_of(started(3000)), parts_of(started(2500))
    for part in first[:2]:
        studies.reassemble(part)
    assert [studies.reassemble(part) is None for part in second] == [True] * (len(second) - 1) + [False]
    assert studies.reassemble(first[-1]) is None, "its beginning is not there any more"
    for request in range(2, 2 + MAX_PARTIAL_ENTRIES):
        studies.reassemble(parts_of(started(2000, request))[0])
    assert studies.reassemble(first[0]) is None
    assert len(Studies.decode(studies.encode())._parts) == MAX_PARTIAL_ENTRIES
