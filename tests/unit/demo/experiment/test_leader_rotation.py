"""The leader rotation experiment: extracting tenures, counting periods, and the fairness criterion."""

import re

from appliance.demo.experiment.leader_rotation import Tenure, build_result, extract_tenures, first_full_periods
from appliance.demo.experiment.result import GanttChart
from appliance.node.status.history import RoleChange
from tests.unit.node.api.entries import entry

NODES = ["node0", "node1", "node2", "node3", "node4"]


def test_tenure_lasts_from_election_to_step_down() -> None:
    changes = [
        RoleChange(9.0, 2, "node1", "candidate", "leader"),
        RoleChange(1.0, 0, "node0", "follower", "candidate"),
        RoleChange(1.5, 1, "node0", "candidate", "leader"),
        RoleChange(9.1, 2, "node0", "leader", "follower"),
        RoleChange(3.0, 1, "node2", "candidate", "follower"),
    ]
    assert extract_tenures(changes) == [Tenure("node0", 1, 1.5, 9.1), Tenure("node1", 2, 9.0, None)]


def _tenures(order: list[int]) -> list[Tenure]:
    return [Tenure(NODES[index], term, 100 + 5.0 * term, 105 + 5.0 * term) for term, index in enumerate(order, start=1)]


def test_report_counts_leadership_turns_per_node_and_finds_rotation_fair() -> None:
    lineage = [entry(round_, term=1 + round_ // 2) for round_ in range(6)]
    result = build_result(_tenures([3, 0, 1, 2, 4, 0, 1]), NODES, lineage, data="digits")
    assert result.reached
    assert re.search(r"7 periods, 7 resignations.*1 or 2 times", result.findings[0])
    assert "6 global models" in result.findings[1]
    rows = {row[0]: row[1:] for row in result.tables[0].rows}
    assert rows["node0"] == ("2", "2, 6", "10.0", "29%", "2")
    assert rows["node3"] == ("1", "1", "5.0", "14%", "2")
    assert result.rows[0] == {
        "turn": 1,
        "leader": "node3",
        "term": 1,
        "begin_s": 0.0,
        "end_s": 5.0,
        "is_whole": "yes",
        "models": 2,
    }
    figure = result.figures[0]
    assert isinstance(figure, GanttChart)
    assert (figure.spans[1].begin, figure.spans[1].end) == (5.0, 10.0)


def test_interrupted_tenure_is_reported_and_not_counted_as_period() -> None:
    """An overloaded machine (two cores, load average 35) can cause such an unplanned election."""
    tenures = _tenures([3, 0, 1, 2])
    tenures.insert(2, Tenure("node4", 9, 113.0, 113.9))
    assert [tenure.is_full_period for tenure in tenures] == [True, True, False, True, True]
    assert first_full_periods(tenures, 3) == tenures[:4]
    assert first_full_periods(tenures, 5) == tenures
    result = build_result(tenures, NODES, [], data="digits")
    assert re.search(r"4 periods, 4 resignations.*1 turn cut", result.findings[0])
    assert result.settings["periods"] == 4
    assert [row["is_whole"] for row in result.rows] == ["yes", "yes", "no", "yes", "yes"]


def test_leading_more_than_twice_fair_share_is_unfair() -> None:
    unfair = build_result(_tenures([0, 1] * 10), NODES, [], data="digits")
    assert unfair.findings[0].startswith("NOT fair: a node led 10 of 20")
    assert not unfair.reached
    assert build_result(_tenures([0, 1, 2, 0, 1, 3, 0, 1, 4, 0]), NODES, [], data="digits").reached


def test_few_periods_with_distinct_leaders_are_fair() -> None:
    result = build_result(_tenures([2, 0]), NODES, [], data="digits")
    assert result.reached
    assert re.search(r"0 or 1 times.*more than once", result.findings[0])
