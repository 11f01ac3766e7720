"""Study changes as log entries: size limits, and reassembly of legacy multi-part entries."""

import msgspec
import pytest

from appliance.cluster.raft.messages import check_proposal
from appliance.common.absence_reasons import Absence
from appliance.common.ids import NodeName, compute_digest
from appliance.federation.studies.entry_parts import MAX_PARTIAL_ENTRIES, reassemble
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import CommittedChange, StartStudy
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_validation import MAX_STUDY_BYTES, find_study_error
from tests.legacy_entries import split_into_parts

MODEL = GlobalModel("s", 1, 1, 1, "node0", compute_digest(b"m"), compute_digest(b"b"), 101, 51, 10, 0.0)


def start_entry(length: int, request: int = 1) -> CommittedChange:
    """Return a StartStudy entry with an option of the given length."""
    study = Study("s", task=TaskSettings(options={"note": "x" * length}))
    return CommittedChange(
        request.to_bytes(16), "node0", 0.0, StartStudy(study, InitialModel(compute_digest(b"m"), "ann 1"))
    )


@pytest.mark.parametrize("length", [0, 1000, MAX_STUDY_BYTES - 1000])
def test_any_valid_study_fits_in_log_entry(length: int) -> None:
    change = start_entry(length)
    assert isinstance(change.change, StartStudy)
    assert find_study_error(change.change.study) == ""
    check_proposal(msgspec.msgpack.encode(change))


@pytest.mark.parametrize("length", [1000, MAX_STUDY_BYTES - 1000])
def test_legacy_multi_part_entry_is_reassembled(length: int) -> None:
    change, studies = start_entry(length), Studies()
    *first, last = split_into_parts(change)
    for part in first:
        assert studies.decode_entry(msgspec.msgpack.encode(part)) is None
        studies = Studies.decode(studies.encode())  # a node may restore a snapshot here
    assert studies.decode_entry(msgspec.msgpack.encode(last)) == change


def test_model_entry_with_many_absent_sites_fits_in_log_entry() -> None:
    absent: dict[NodeName, Absence] = {f"node{number}.hospitals.example.org": "approval" for number in range(50)}
    model = msgspec.structs.replace(MODEL, absent=absent)
    check_proposal(msgspec.msgpack.encode(model))


def test_incomplete_entries_from_deposed_leader_are_discarded() -> None:
    incomplete, first, second = {}, split_into_parts(start_entry(3000)), split_into_parts(start_entry(2500))
    for part in first[:2]:
        reassemble(incomplete, part)
    assert [reassemble(incomplete, part) is None for part in second] == [True] * (len(second) - 1) + [False]
    assert reassemble(incomplete, first[-1]) is None, "its first parts were discarded"
    for request in range(2, 2 + MAX_PARTIAL_ENTRIES):
        reassemble(incomplete, split_into_parts(start_entry(2000, request))[0])
    assert reassemble(incomplete, first[0]) is None
    assert len(incomplete) == MAX_PARTIAL_ENTRIES
