"""The paper's Table II: assigning role changes to its steps."""

import re

from appliance.demo.experiment.table_two import build_result, label_steps
from appliance.demo.role_timeline import Timeline
from appliance.node.status.history import RoleChange

NODES = ["node0", "node1", "node2"]


def timeline(*changes: tuple[float, int, str, str, str]) -> Timeline:
    """Return a timeline of self-reported role changes: (second, term, node, before, after)."""
    result = Timeline(NODES, 0.0)
    for at, term, node, before, after in changes:
        result.add_elections(node, [RoleChange(at, term, node, before, after)])
    return result


ELECTED = (
    (1.0, 0, "node1", "follower", "candidate"),
    (1.1, 1, "node1", "candidate", "leader"),
)
TRANSFERRED = (
    (5.0, 2, "node2", "follower", "candidate"),
    (5.1, 2, "node1", "leader", "follower"),
    (5.2, 2, "node2", "candidate", "leader"),
)


def test_role_changes_are_labelled_with_steps_of_paper() -> None:
    steps = label_steps(timeline(*ELECTED, *TRANSFERRED).rows())
    assert [(step.name, "".join(step.row.states.values())) for step in steps] == [
        ("start", "FFF"),
        ("election", "FCF"),
        ("election", "FLF"),
        ("re-election", "FLC"),
        ("resignation", "FFC"),
        ("re-election", "FFL"),
    ]


def test_losing_candidate_belongs_to_same_election_step() -> None:
    rival = (1.05, 1, "node0", "follower", "candidate"), (1.15, 1, "node0", "candidate", "follower")
    names = [step.name for step in label_steps(timeline(*ELECTED, *rival).rows())]
    assert names == ["start", *["election"] * 4]


def test_complete_sequence_succeeds_and_reports_reelection_time() -> None:
    result = build_result(timeline(*ELECTED, *TRANSFERRED).rows(), data="digits")
    assert result.reached
    assert re.search(r"node1 is elected.*resigns, node2", result.findings[0])
    assert "0.20 s" in result.findings[1]
    assert result.tables[0].rows[-1] == ("re-election", "5.20 s", "2", "F", "F", "L")
    assert result.rows[1]["what"] == "node1 campaigns"
    assert result.rows[1]["node1"] == "C"


def test_result_fails_without_second_leader() -> None:
    result = build_result(timeline(*ELECTED).rows(), data="digits")
    assert not result.reached
    assert result.findings[0].startswith("NOT")


def test_result_fails_with_two_leaders_at_end() -> None:
    assert not build_result(timeline(*ELECTED, TRANSFERRED[0], TRANSFERRED[2]).rows(), data="digits").reached
