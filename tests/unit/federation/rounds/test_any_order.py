"""The aggregator under events in any order and from any term, as with reordered messages and late thread results.

It must never raise, and its actions must preserve invariants 3 and 4.
"""

import math
from dataclasses import dataclass, field, replace

from hypothesis import given
from hypothesis import strategies as st

from appliance.common.ids import Digest, Monotonic, Round, compute_digest
from appliance.federation.exchanges import create_collector
from appliance.federation.rounds import actions, aggregator_waits
from appliance.federation.rounds.aggregator import Aggregator
from appliance.federation.rounds.aggregator_state import AggregationResult, AggregatorPhase, RollbackTarget
from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.sealed import actions as sealed
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import ModelStoredAck
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.settings import Rounds
from tests.unit.federation.rounds.entries import model, participation, round_plan, site_work

MEMBERS = frozenset({"node0", "node1", "node2"})
MAJORITY = 2
ROUNDS = st.integers(4, 6)
TERMS = st.integers(1, 3)
NAMES = ["m0", "m2", "m4", "m5", "m5b", "m6"]
NEXT = st.sampled_from(["same study", "same study", "final evaluation", "another study", "nothing"])
HEAD, OLD = model(4), model(2)
MIN_ACCURACY = 0.5


def _digest(name: str) -> Digest:
    return compute_digest(name.encode())


def _plan(choice: str, head: GlobalModel, round_: Round) -> RoundPlan | None:
    """Return a plan of the given kind for the round after ``head``."""
    timing = Rounds(deadline_s=20.0, interval_s=1.0, grace_s=0.0)
    if choice == "nothing":
        return None
    if choice == "another study":  # its initial model is m0
        return replace(round_plan(None, name="another", rounds=timing), round=round_)
    return replace(
        round_plan(head, name=head.study, rounds=timing),
        round=round_,
        kind="judge" if choice == "final evaluation" else "train",
    )


def _rollback_target(head: EvaluatedModel) -> RollbackTarget | None:
    """Roll back if the head's accuracy is below the threshold."""
    return RollbackTarget(OLD, "it was better") if head.metrics.accuracy < MIN_ACCURACY else None


events = st.one_of(
    st.tuples(st.just("lead"), TERMS, NEXT, st.booleans()),
    st.tuples(st.just("stop")),
    st.tuples(st.just("key"), TERMS),
    st.tuples(st.just("live"), st.sets(st.sampled_from(["node0", "node1", "node2", "node9"]))),
    st.tuples(st.just("update"), st.integers(0, 4), ROUNDS, st.sampled_from(NAMES), st.sampled_from(["", "bad"])),
    st.tuples(st.just("good update"), st.integers(0, 4)),
    st.tuples(st.just("made"), TERMS, ROUNDS, st.sampled_from(NAMES)),
    st.tuples(st.just("make"), st.sampled_from([0.2, 0.45, 0.6])),
    st.tuples(st.just("roll back")),
    st.tuples(st.just("due")),
    st.tuples(st.just("switch"), NEXT),
    st.tuples(st.just("stored"), st.sampled_from(["node1", "node2", "node9"]), TERMS, ROUNDS, st.sampled_from(NAMES)),
    st.tuples(st.just("failed"), TERMS, ROUNDS),
    st.tuples(st.just("committed"), NEXT),
    st.tuples(st.just("left out"), NEXT),
    st.tuples(st.just("refused")),
    st.tuples(st.just("hand over")),
    st.tuples(st.just("declined")),
    st.tuples(st.just("has"), st.sampled_from(NAMES)),
    st.tuples(st.just("lost"), st.sampled_from(NAMES)),
    st.tuples(st.just("later"), st.sampled_from([0.1, 1.0, 30.0])),
)


@dataclass
class InvariantChecker:
    """An aggregator with a record of its inputs and of its actions in the current round.

    Attributes:
        restoring: the digest that ``RestoreModel`` requested in this round; None in a training or evaluation round.
    """

    aggregator: Aggregator = field(init=False)
    stored: set[Digest] = field(default_factory=set)
    now: Monotonic = field(default_factory=lambda: Monotonic(100.0))
    term: int = 0
    head: GlobalModel = HEAD
    round: Round = 5
    plan: RoundPlan | None = None
    decrypted: dict[int, UpdateDecrypted] = field(default_factory=dict)
    added: list[UpdateDecrypted] = field(default_factory=list)
    answered: set[int] = field(default_factory=set)
    stored_acks: set[tuple[str, ModelStoredAck]] = field(default_factory=set)
    restoring: Digest | None = None
    proposed: GlobalModel | None = None

    def __post_init__(self) -> None:
        self.aggregator = Aggregator(
            "node0",
            "c",
            RoundMembers("node0", MEMBERS),
            self.stored,
            key_rounds=100,
            rollback_for_metrics=_rollback_target,
            collector_factory=create_collector,
        )

    def feed(self, event: tuple[object, ...]) -> None:
        """Apply one event, and check the resulting actions."""
        emitted = self._apply(event)
        for action in emitted:
            self._check(action)
        wait = aggregator_waits.wait_reason(self.aggregator)
        assert wait.reason
        assert wait.until is None or math.isfinite(wait.until)

    def _schedule_next(self, choice: str) -> list[actions.AggregatorAction]:
        """Give the aggregator a round that is due, and that all members have finished."""
        self.plan = _plan(choice, self.head, self.round)
        self.proposed = None
        if self.plan is None:
            return self.aggregator.schedule(None, self.now, is_due=False)

        round_ = participation(self.plan, self.now)
        if round_.needs_updates:
            for member in MEMBERS:
                round_.record(member, site_work(self.plan, state="finished"), self.now)
        return self.aggregator.schedule(round_, self.now, is_due=True)

    def _apply(self, event: tuple[object, ...]) -> list[actions.AggregatorAction]:
        aggregator, now = self.aggregator, self.now
        match event:
            case ("lead", int(term), str(choice), bool(stored)) if aggregator.phase is AggregatorPhase.INACTIVE:
                self.term, self.head, self.round = self.term + term, HEAD, 5
                self.stored.clear()
                if stored:
                    self.stored.update((HEAD.digest, _digest("m0")))
                return aggregator.start(self.term, now) + self._schedule_next(choice)
            case ("stop",):
                return aggregator.stop(now)
            case ("key", int(term)):
                return aggregator.on_key_ready(self.term - term + 1, bytes(32), bytes(256), now)
            case ("live", set(live)):
                return aggregator.on_live_peers_changed(frozenset(live), now)
            case ("update", int(number), int(round_), str(base), str(rejection)):
                return self._update(number, round_, _digest(base), rejection)
            case ("good update", int(number)):
                return self._update(number, self.round, self.head.digest, "")
            case ("made", int(term), int(round_), str(name)):
                # The result may be late, but the thread always produces what was requested.
                result = self._requested_digest(name)
                self.stored.add(result)
                return aggregator.on_aggregated(self.term - term + 1, round_, AggregationResult(result), now)
            case ("make", float(accuracy)):
                return self._finish_aggregation(accuracy)
            case ("roll back",) if aggregator.phase is not AggregatorPhase.INACTIVE and aggregator.rollback is None:
                return aggregator.roll_back(OLD, now)
            case ("switch", str(choice)) if aggregator.can_switch_study:
                return self._schedule_next(choice)
            case ("due",) if aggregator.can_switch_study and aggregator.current_round is None:
                return aggregator.schedule(aggregator.participation, now, is_due=True)
            case ("stored", str(peer), int(term), int(round_), str(name)):
                ack = ModelStoredAck(self.term - term + 1, round_, _digest(name))
                self.stored_acks.add((peer, ack))
                return aggregator.on_stored_ack(peer, ack, now)
            case ("failed", int(term), int(round_)):
                return aggregator.on_aggregation_failed(self.term - term + 1, round_, "no space", now)
            case ("committed", str(choice)) if self.proposed is not None:
                committed, self.round = self.proposed, self.proposed.round + 1
                self.head = self.head if committed.is_tally else committed
                return aggregator.on_model_committed(committed, now) + self._schedule_next(choice)
            case ("left out", str(choice)) if (
                self.proposed is not None and aggregator.phase is AggregatorPhase.COMMITTING
            ):
                return self._schedule_next(choice)
            case ("refused",):
                return aggregator.on_proposal_rejected(now)
            case ("hand over",):
                return aggregator.begin_leadership_transfer(now)
            case ("declined",):
                return aggregator.on_transfer_declined(now)
            case ("has", str(name)):
                self.stored.add(_digest(name))
                return aggregator.on_model_stored(_digest(name), now)
            case ("lost", str(name)):
                self.stored.discard(_digest(name))
                aggregator.on_models_dropped(frozenset({_digest(name)}))
                return []
            case ("later", float(seconds)):
                self.now = Monotonic(now + seconds)
                return aggregator.tick(self.now)
        return []

    def _requested_digest(self, new: str) -> Digest:
        """Return the thread's result: a new model, except in a rollback or an evaluation round."""
        is_tally = self.plan is not None and self.plan.kind == "judge"
        return self.restoring or (self.head.digest if is_tally else _digest(new))

    def _finish_aggregation(self, accuracy: float) -> list[actions.AggregatorAction]:
        metrics = None if self.restoring else Metrics(accuracy, 1.0, 10)
        result = AggregationResult(self._requested_digest("m5"), metrics)
        self.stored.add(result.digest)
        return self.aggregator.on_aggregated(self.term, self.round, result, self.now)

    def _update(self, number: int, round_: int, base: Digest, rejection: str) -> list[actions.AggregatorAction]:
        handle = len(self.decrypted)
        self.decrypted[handle] = UpdateDecrypted(
            handle, bytes([number]) * 16, bytes([number % 3]) * 32, round_, base, 100, rejection
        )
        return self.aggregator.on_collector_event(self.decrypted[handle], self.now)

    def _check(self, action: actions.AggregatorAction) -> None:
        match action:
            case sealed.StartCollecting(term, plan):
                assert (term, plan) == (self.term, self.plan)
                assert plan.head is not None
                self.added, self.restoring = [], None
            case actions.RestoreModel(term, round_, digest):
                assert self.plan is not None
                assert (term, round_) == (self.term, self.plan.round)
                assert digest == (self.plan.initial.digest if self.plan.head is None else OLD.digest)
                self.added, self.restoring = [], digest
            case sealed.AddUpdate(handle):
                update = self.decrypted[handle]
                assert self.plan is not None
                assert (update.round, update.base, update.rejection) == (self.plan.round, self.plan.base, "")
                assert update.update_id not in {other.update_id for other in self.added}, "invariant 4"
                assert update.token not in {other.token for other in self.added}, "two updates of one member"
                self.added.append(update)
            case sealed.SendReceipt(handle, accepted, reason):
                assert handle not in self.answered
                assert accepted == (reason == "")
                self.answered.add(handle)
            case actions.Aggregate(term, round_):
                assert (term, round_) == (self.term, self.round)
                assert len(self.added) >= MAJORITY
            case actions.Propose(proposed):
                self._check_proposal(proposed)
                self.proposed = proposed

    def _check_proposal(self, proposed: GlobalModel) -> None:
        assert self.plan is not None
        before = self.plan.head
        assert (proposed.term, proposed.round, proposed.study) == (self.term, self.round, self.plan.study.name)
        assert proposed.base == (None if before is None else before.digest)
        assert (proposed.updates, proposed.samples) == (len(self.added), 100 * len(self.added))
        assert proposed.is_tally is (self.plan.kind == "judge" and self.restoring is None)
        if proposed.is_tally:
            assert before is not None
            assert (proposed.version, proposed.digest) == (before.version, before.digest), "evaluation adds no model"
            return
        assert proposed.version == (0 if before is None else before.version + 1)
        assert proposed.rolled_back_to == (None if before is None or self.restoring is None else OLD.version)
        if self.restoring is not None:
            assert proposed.digest == self.restoring
        holders = {
            peer
            for peer, ack in self.stored_acks
            if (ack.term, ack.round, ack.digest) == (self.term, proposed.round, proposed.digest)
        }
        assert len((holders & MEMBERS) | {"node0"}) >= MAJORITY, "invariant 3"


FULL_ROUND: list[tuple[object, ...]] = [
    *(("lead", 1, "same study", True), ("key", 1), ("live", {"node1"}), ("good update", 0), ("good update", 1)),
    *(("make", 0.6), ("stored", "node1", 1, 5, "m5"), ("committed", "same study"), ("later", 1.0)),
]


@given(st.lists(events, max_size=60))
def test_random_events_preserve_invariants(script: list[tuple[object, ...]]) -> None:
    checker = InvariantChecker()
    for event in script:
        checker.feed(event)


@given(st.lists(st.lists(events, max_size=2), min_size=2 * len(FULL_ROUND), max_size=2 * len(FULL_ROUND)))
def test_random_events_interleaved_with_full_rounds_preserve_invariants(
    between: list[list[tuple[object, ...]]],
) -> None:
    checker = InvariantChecker()
    for step, others in zip(2 * FULL_ROUND, between, strict=True):
        for event in (step, *others):
            checker.feed(event)


def test_checker_observes_complete_round() -> None:
    """Guards against the tests above passing vacuously."""
    checker = InvariantChecker()
    for event in FULL_ROUND[:-2]:
        checker.feed(event)
    assert checker.proposed is not None
    assert len(checker.added) == 2
    for event in FULL_ROUND[-2:]:
        checker.feed(event)
    assert checker.aggregator.phase is AggregatorPhase.COLLECTING
    assert (checker.round, checker.added) == (6, [])
