"""Protocol 2 counts only trained rounds and pauses a failing study; protocol 1 keeps its rules and its snapshots."""

import msgspec
import pytest

from appliance.federation.studies.rollback_reasons import NOT_UNMASKED_REASON
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES
from appliance.protocol.operator_requests import SetApproval
from tests.unit.federation.studies.state_helpers import SITES, SummedStudy


@pytest.mark.parametrize(("protocol", "epsilon", "remaining"), [(2, None, 4), (2, 1.0, 2), (1, None, 2)])
def test_failed_rounds_and_rollbacks_count_only_with_a_privacy_budget_or_in_protocol_1(
    protocol, epsilon, remaining
) -> None:
    log = SummedStudy(protocol, last=5, epsilon=epsilon)
    log.train_round()
    log.fail_round()
    log.roll_back(1)
    assert log.rounds_until_end() == remaining


def test_repeated_statistics_round_does_not_count() -> None:
    log = SummedStudy(last=3)
    log.roll_back(0)
    assert log.plan.kind == "describe"
    log.train_round()
    statistics_result = log.plan.base
    assert log.rounds_until_end() == 3
    assert not log.state.lineage.is_trained(statistics_result)


@pytest.mark.parametrize(("accuracies", "state"), [((0.5, 0.4, 0.4), "paused"), ((0.5, 0.6, 0.7), "open")])
def test_three_failures_without_a_better_model_pause_the_study(accuracies, state: str) -> None:
    log = SummedStudy()
    log.train_round()
    for accuracy in accuracies:
        log.train_round(*[accuracy] * 4)
        assert log.state.state == "open"
        log.fail_round()
    assert log.state.state == state


def test_resuming_a_paused_study_resets_its_failures() -> None:
    log = SummedStudy()
    log.train_round()
    log.train_round(*[0.5] * 4)
    for _ in range(2):
        for _ in range(3):
            assert log.state.state == "open"
            log.fail_round()
        assert (log.state.state, log.state.state_reason) == ("paused", PAUSED_AFTER_FAILURES)
        assert log.set_state("s", "resume") == ""
        log.train_round(*[0.5] * 4)


def test_timeouts_pause_the_study_only_three_in_a_row() -> None:
    log = SummedStudy()
    log.train_round()
    for _ in range(3):
        log.train_round(*[0.5] * 4)
        log.fail_round(NOT_UNMASKED_REASON)
        log.fail_round(NOT_UNMASKED_REASON)
    assert log.state.state == "open"
    log.fail_round(NOT_UNMASKED_REASON)
    assert log.state.state == "paused"


def test_operator_rollbacks_do_not_pause_the_study() -> None:
    log = SummedStudy()
    for _ in range(4):
        log.roll_back(1)
    assert log.state.state == "open"


def test_protocol_1_neither_pauses_nor_adds_to_its_snapshot() -> None:
    log = SummedStudy(protocol=1)
    for _ in range(4):
        log.fail_round()
    assert log.state.state == "open"
    assert log.commit_sum()
    content = log.studies.encode()
    snapshot = msgspec.msgpack.decode(content)
    assert [*snapshot["studies"][0]] == ["study", "first", "by", "at", "state", "why", "sites", "models", "summed"]
    assert b"\xa6locked" + msgspec.msgpack.encode(snapshot["locked"]) in content, "the shortest map header, as in 0.2"
    assert "reports" not in snapshot["locked"]


@pytest.mark.parametrize("protocol", [1, 2])
def test_only_a_refusal_in_protocol_2_releases_a_member_from_the_cohort(protocol: int) -> None:
    log = SummedStudy(protocol)
    log.fail_round()
    assert not log.commit_sum(members=SITES[:3])
    assert log.submit("node3", SetApproval("s", log.state.digest, approves=False)) == ""
    assert log.commit_sum(members=SITES[:3]) is (protocol == 2)


def test_removed_site_is_released_from_the_cohort() -> None:
    log = SummedStudy()
    log.fail_round()
    assert log.plan.required_cohort(SITES[1:]) == SITES[1:]
    assert log.plan.required_cohort((*SITES, "node9")) == SITES


def test_one_site_cannot_choose_a_model_that_is_much_worse_at_the_others() -> None:
    log = SummedStudy(site_metrics="shared")
    log.train_round(*[0.1] * 4)
    log.train_round(0.6, 0.6, 0.6, 0.1)
    log.train_round(0.35, 0.35, 0.35, 1.0)
    assert log.state.lineage.best[0].version == 2
    log.train_round(0.7, 0.7, 0.7, 0.0)
    assert log.state.lineage.best[0].version == 4
    assert log.state.progress.sites.reports[4]["node3"].metrics.accuracy == 0
