"""Study scheduling, automatic approval, and prefetching of initial models."""

from appliance.common.ids import Monotonic, StudyName
from appliance.common.settings import Aggregation, Rounds
from appliance.protocol.requests import CommittedChange, SetApproval
from appliance.rounds.actions import SubmitRequest
from appliance.rounds.plan import RoundPlan
from appliance.rounds.scheduler import DEFER_S, PREFETCH_INTERVAL_S, AutoApprover, ModelPrefetcher, StudyScheduler
from appliance.rounds.studies import Studies
from appliance.rounds.timing import TransferTimeEstimate
from tests.unit.rounds.entries import Log

NOW = Monotonic(100.0)
MEMBERS = ("node0", "node1", "node2")


class Leader:
    """A scheduler together with the plan that it selected last."""

    def __init__(self, log: Log) -> None:
        self.turns = StudyScheduler(MEMBERS)
        self._log = log
        self._present: RoundPlan | None = None

    def works_on(self, after_s: float = 0.0) -> StudyName | None:
        self._present = self.turns.next_plan(self._log.studies, self._present, Monotonic(NOW + after_s))
        return None if self._present is None else self._present.study.name


def test_study_is_scheduled_only_with_enough_approvals() -> None:
    log = Log()
    leader = Leader(log)
    assert leader.works_on() is None
    log.start("a")
    assert leader.works_on() is None
    log.ask("node9", SetApproval("a", log.studies.by_name["a"].digest, approves=True))
    assert leader.works_on() is None, "node9 is not a member"
    log.ask("node2", SetApproval("a", log.studies.by_name["a"].digest, approves=True))
    assert leader.works_on() == "a"
    log.ask("node0", SetApproval("a", log.studies.by_name["a"].digest, approves=False))
    assert leader.works_on() is None


def test_required_approvals_follow_quorum_and_strategy() -> None:
    log, turns = Log(), StudyScheduler(MEMBERS)
    log.start("a")
    log.start("b", rounds=Rounds(quorum=3))
    log.start("c", aggregation=Aggregation("median"))
    assert [turns.sites_needed(state) for state in log.studies.by_name.values()] == [2, 3, 3]


def test_studies_run_in_start_order_without_preemption() -> None:
    log = Log()
    leader = Leader(log)
    log.start("late")
    for name in ("a", "b"):
        log.start(name, "node1", rounds=Rounds(last=1))
    assert leader.works_on() == "a", "an unapproved study blocks no other"
    log.train("a", None)
    log.ask("node1", SetApproval("late", log.studies.by_name["late"].digest, approves=True))
    assert leader.works_on() == "a", "the current study continues"
    assert Leader(log).works_on() == "a", "also under a new leader"
    log.train("a", None, None)
    assert leader.works_on() == "late"
    log.steer("late", "pause")
    assert leader.works_on() == "b"
    log.steer("late", "resume")
    assert leader.works_on() == "b"


def test_blocked_study_is_deferred_until_next_one_stops() -> None:
    log = Log()
    leader = Leader(log)
    for name in ("a", "b"):
        log.start(name, "node1")
    assert leader.works_on() == "a"
    leader.turns.defer("a", NOW)
    assert leader.works_on() == "b"
    assert leader.works_on(2 * DEFER_S) == "b", "b is not interrupted to retry a"
    log.steer("b", "pause")
    assert leader.works_on(2 * DEFER_S) == "a"


def test_blocked_studies_are_retried_in_rotation() -> None:
    log = Log()
    leader = Leader(log)
    for name in ("a", "b"):
        log.start(name, "node1")
    tried = ""
    for second in range(0, 150, 15):
        tried += leader.works_on(second) or "none"
        leader.turns.defer(tried[-1], Monotonic(NOW + second))
    assert tried == "abbbaaabbb"


# --- automatic approval and prefetching -------------------------------------------------------------------------------


def _commit(studies: Studies, ask: SubmitRequest) -> None:
    studies.apply_change(CommittedChange(ask.id, "node1", 0.0, ask.change))


def test_auto_approver_approves_studies_one_at_a_time() -> None:
    log, accepting = Log(), AutoApprover("node1")
    assert accepting.poll(log.studies, NOW) == []
    log.start("a")
    log.start("b")
    for name in ("a", "b"):
        [ask] = accepting.poll(log.studies, NOW)
        assert ask.change == SetApproval(name, log.studies.by_name[name].digest, approves=True)
        _commit(log.studies, ask)
    assert accepting.poll(log.studies, NOW) == []


def test_auto_approver_retries_same_request_until_committed() -> None:
    log, accepting = Log(), AutoApprover("node1")
    log.start("a")
    asked = [ask for second in range(10) for ask in accepting.poll(log.studies, Monotonic(NOW + second))]
    assert len(asked) == 4, "at growing intervals"
    assert len({ask.id for ask in asked}) == 1, "so it is applied once"


def test_auto_approver_does_not_override_operator_refusal() -> None:
    log, accepting = Log(), AutoApprover("node1")
    log.start("a")
    log.ask("node1", SetApproval("a", log.studies.by_name["a"].digest, approves=False))
    assert accepting.poll(log.studies, NOW) == []


def test_prefetcher_rotates_through_initial_models_of_queued_studies() -> None:
    log, ahead, turns = Log(), ModelPrefetcher(TransferTimeEstimate()), StudyScheduler(MEMBERS)
    for name in ("now", "next", "later"):
        log.start(name, "node1")
    log.start("unwanted")
    present = turns.next_plan(log.studies, None, NOW)
    assert present is not None
    firsts = {name: found.initial.digest for name, found in log.studies.by_name.items()}

    def asks(*stored: StudyName) -> StudyName | None:
        found = ahead.select(turns.runnable(log.studies), {firsts[name] for name in stored}, present)
        return None if found is None else found.study.name

    assert [asks(), asks()] == ["next", "later"], "an unavailable model doesn't block the others"
    assert asks("next") == "later"
    assert asks("next", "later") is None, "the current model is fetched anyway, and the last study lacks approvals"


def test_prefetch_is_due_once_per_round_and_again_after_interval() -> None:
    ahead = ModelPrefetcher(TransferTimeEstimate())
    times = [(3, 0.0), (3, 1.0), (4, 2.0), (4, 3.0), (4, 2.0 + PREFETCH_INTERVAL_S)]
    assert [ahead.is_due(round_, Monotonic(NOW + at)) for round_, at in times] == [True, False, True, False, True]
