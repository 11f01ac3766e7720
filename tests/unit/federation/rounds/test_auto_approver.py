"""Automatic approval of studies."""

from appliance.common.ids import Monotonic
from appliance.federation.rounds.actions import SubmitRequest
from appliance.federation.rounds.automatic_requests import AutoApprover
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.operator_requests import CommittedChange, SetApproval
from tests.unit.federation.rounds.entries import Log

NOW = Monotonic(100.0)


def _commit(studies: Studies, request: SubmitRequest) -> None:
    studies.apply_change(CommittedChange(request.id, "node1", 0.0, request.change))


def test_auto_approver_approves_studies_one_at_a_time() -> None:
    log, approver = Log(), AutoApprover("node1")
    assert approver.poll(log.studies, NOW) == []
    log.start("a")
    log.start("b")
    for name in ("a", "b"):
        [request] = approver.poll(log.studies, NOW)
        assert request.change == SetApproval(name, log.studies.by_name[name].digest, approves=True)
        _commit(log.studies, request)
    assert approver.poll(log.studies, NOW) == []


def test_auto_approver_retries_same_request_until_committed() -> None:
    log, approver = Log(), AutoApprover("node1")
    log.start("a")
    requests = [request for second in range(10) for request in approver.poll(log.studies, Monotonic(NOW + second))]
    assert len(requests) == 4, "at growing intervals"
    assert len({request.id for request in requests}) == 1, "so it is applied once"


def test_auto_approver_does_not_override_operator_refusal() -> None:
    log, approver = Log(), AutoApprover("node1")
    log.start("a")
    log.submit("node1", SetApproval("a", log.studies.by_name["a"].digest, approves=False))
    assert approver.poll(log.studies, NOW) == []


def test_auto_approver_skips_a_refusal_that_only_the_site_has_recorded() -> None:
    log = Log()
    log.start("a")
    log.start("b")
    refused = log.studies.by_name["a"].digest
    [request] = AutoApprover("node1").poll(log.studies, NOW, lambda digest: digest == refused)
    assert request.change.study == "b"
