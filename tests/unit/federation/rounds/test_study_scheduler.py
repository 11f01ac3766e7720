"""Study scheduling and automatic approval."""

from appliance.common.ids import Monotonic, StudyName
from appliance.federation.rounds.actions import SubmitRequest
from appliance.federation.rounds.automatic_requests import AutoApprover
from appliance.federation.rounds.study_scheduler import DEFER_S, StudyScheduler
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.operator_requests import CommittedChange, SetApproval
from appliance.protocol.settings import Aggregation, Rounds
from appliance.task_types.registry import task_type
from tests.unit.federation.rounds.entries import Log

NOW = Monotonic(100.0)
MEMBERS = ("node0", "node1", "node2")


class Leader:
    """A scheduler together with the plan that it selected last."""

    def __init__(self, log: Log) -> None:
        self.scheduler = StudyScheduler(MEMBERS, task_type)
        self._log = log
        self._current: RoundPlan | None = None

    def current_study(self, after_s: float = 0.0) -> StudyName | None:
        self._current = self.scheduler.next_plan(self._log.studies, self._current, Monotonic(NOW + after_s))
        return None if self._current is None else self._current.study.name

    def stall(self, after_s: float = 0.0) -> StudyName:
        """Let the current study yield, as the leader does, and return the next one."""
        now, stalled = Monotonic(NOW + after_s), self._current
        self._current = self.scheduler.next_plan(self._log.studies, stalled, now, is_stalled=True)
        if self._current != stalled:
            self.scheduler.defer(stalled, now)
        return self._current.study.name


def test_study_is_scheduled_only_with_enough_approvals() -> None:
    log = Log()
    leader = Leader(log)
    assert leader.current_study() is None
    log.start("a")
    assert leader.current_study() is None
    log.submit("node9", SetApproval("a", log.studies.by_name["a"].digest, approves=True))
    assert leader.current_study() is None, "node9 is not a member"
    log.submit("node2", SetApproval("a", log.studies.by_name["a"].digest, approves=True))
    assert leader.current_study() == "a"
    log.submit("node0", SetApproval("a", log.studies.by_name["a"].digest, approves=False))
    assert leader.current_study() is None


def test_required_approvals_follow_quorum_and_strategy() -> None:
    log, scheduler = Log(), StudyScheduler(MEMBERS, task_type)
    log.start("a")
    log.start("b", rounds=Rounds(quorum=3))
    log.start("c", aggregation=Aggregation("median"))
    assert [scheduler.sites_needed(state) for state in log.studies.by_name.values()] == [2, 3, 3]


def test_studies_run_in_start_order_without_preemption() -> None:
    log = Log()
    leader = Leader(log)
    log.start("late")
    for name in ("a", "b"):
        log.start(name, "node1", rounds=Rounds(last=1))
    assert leader.current_study() == "a", "an unapproved study blocks no other"
    log.train("a", None)
    log.submit("node1", SetApproval("late", log.studies.by_name["late"].digest, approves=True))
    assert leader.current_study() == "a", "the current study continues"
    assert Leader(log).current_study() == "a", "also under a new leader"
    log.train("a", None, None)
    assert leader.current_study() == "late"
    log.set_state("late", "pause")
    assert leader.current_study() == "b"
    log.set_state("late", "resume")
    assert leader.current_study() == "b"


def test_blocked_study_is_deferred_until_next_one_stops() -> None:
    log = Log()
    leader = Leader(log)
    for name in ("a", "b"):
        log.start(name, "node1")
    assert leader.current_study() == "a"
    assert leader.stall() == "b"
    assert leader.current_study(2 * DEFER_S) == "b", "b is not interrupted to retry a"
    log.set_state("b", "pause")
    assert leader.current_study(2 * DEFER_S) == "a"


def test_blocked_studies_are_retried_in_rotation() -> None:
    log = Log()
    leader = Leader(log)
    for name in ("a", "b", "c"):
        log.start(name, "node1")
    assert leader.current_study() == "a"
    assert "".join(leader.stall(second) for second in range(0, 600, 100)) == "bcabca"


# --- automatic approval -----------------------------------------------------------------------------------------------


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
