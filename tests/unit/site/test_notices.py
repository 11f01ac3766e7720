"""The node's side of a program's notices."""

import json

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import start_id
from appliance.federation.storage.data_reports import DataReportStore, revision_id
from appliance.protocol.data_reports import DataReport
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.notices import MAX_NOTICE_LENGTH, MAX_NOTICES
from appliance.protocol.study import Amends, Study
from appliance.site.client import Site
from appliance.site.work_orders import WorkOrder
from tests.unit.site.server import Node

ORDER = WorkOrder(kind=TRAINING_ROUND, round=1, base=None, study=Study(name="s"), started_at=5.0)


def test_notices_are_sanitized_merged_and_stored_before_the_work_ends(tmp_path):
    with Node(tmp_path) as node, Site(node.socket) as site:
        node.queue.data_reports = DataReportStore(tmp_path / "reports")
        node.assign(ORDER)
        number = json.loads(site.ask("GET", "/v1/work"))["number"]

        def send(notices):
            site.ask("PUT", f"/v1/work/{number}/notices", json.dumps({"notices": notices}).encode())

        send({"a": "old", "b": "two\nlines \x1b[2J" + "x" * 5000})
        send({"a": "new text."})
        for invalid in ({"a key": "text"}, {"a": 1}, {str(key): "text" for key in range(MAX_NOTICES + 1)}):
            with pytest.raises(OperatorError):
                send(invalid)

    stored = DataReportStore(tmp_path / "reports").notices[start_id(ORDER.study.digest, 5.0)]
    assert stored.keys() == {"a", "b"}
    assert stored["a"] == "new text"
    assert stored["b"].isprintable()
    assert len(stored["b"]) == MAX_NOTICE_LENGTH


def test_notices_are_bounded_and_apart_from_the_reports_and_from_other_starts(tmp_path):
    store = DataReportStore(tmp_path / "reports")
    report = DataReport(warnings=["rows"])
    store.put("one", report)
    store.add_notices("one", {"a": "text"})
    for key in range(MAX_NOTICES + 1):
        store.add_notices("two", {str(key): "text"})
    store.remove_notices({"one"})

    reopened = DataReportStore(tmp_path / "reports")
    assert reopened.latest == {"one": report}
    assert reopened.notices.keys() == {"two"}
    assert len(reopened.notices["two"]) == MAX_NOTICES


def test_each_revision_has_its_own_notices_until_the_study_is_deleted(tmp_path):
    first = ORDER.study
    amended = replace(first, amends=Amends(2, first.digest, first.digest))
    store = DataReportStore(tmp_path / "reports")
    store.add_notices(revision_id(first, 5.0), {"old": "text"})
    with Node(tmp_path) as node, Site(node.socket) as site:
        node.queue.data_reports = store
        node.assign(replace(ORDER, study=amended))
        number = json.loads(site.ask("GET", "/v1/work"))["number"]
        site.ask("PUT", f"/v1/work/{number}/notices", b'{"notices": {"new": "text"}}')

    store = DataReportStore(tmp_path / "reports")
    assert [list(store.notices[revision_id(study, 5.0)]) for study in (first, amended)] == [["old"], ["new"]]
    store.remove_notices({start_id(first.digest, 5.0)})
    assert not store.notices
