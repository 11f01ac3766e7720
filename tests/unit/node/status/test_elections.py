"""``ElectionHistory``: the role changes that a node observed (paper, Table II)."""

import msgspec

from appliance.node.status.history import MAX_ELECTIONS, ElectionHistory


def _changes(elections: ElectionHistory) -> list[tuple[object, ...]]:
    changes = msgspec.json.decode(elections.encode())
    return [(change["at"], change["term"], change["node"], change["from"], change["to"]) for change in changes]


def test_empty_history_encodes_as_empty_array() -> None:
    assert ElectionHistory("node0").encode() == b"[]"


def test_own_role_changes_are_recorded_in_order() -> None:
    elections = ElectionHistory("node0")
    elections.observe("follower", 0, None, 1.0)
    elections.observe("candidate", 1, None, 2.0)
    elections.observe("leader", 1, "node0", 3.0)
    elections.observe("leader", 1, "node0", 4.0)
    elections.observe("follower", 2, "node1", 5.0)
    assert _changes(elections) == [
        (2.0, 1, "node0", "follower", "candidate"),
        (3.0, 1, "node0", "candidate", "leader"),
        (5.0, 2, "node0", "leader", "follower"),
        (5.0, 2, "node1", "unknown", "leader"),
    ]


def test_peer_role_changes_are_inferred_from_leader_changes() -> None:
    elections = ElectionHistory("node0")
    elections.observe("follower", 1, "node1", 1.0)
    elections.observe("follower", 2, None, 2.0)
    elections.observe("follower", 2, "node2", 3.0)
    assert _changes(elections) == [
        (1.0, 1, "node1", "unknown", "leader"),
        (3.0, 2, "node1", "leader", "unknown"),
        (3.0, 2, "node2", "unknown", "leader"),
    ]


def test_reelection_of_same_leader_is_not_recorded() -> None:
    elections = ElectionHistory("node0")
    for term, leader in ((1, "node1"), (2, None), (3, "node1")):
        elections.observe("follower", term, leader, float(term))
    assert len(_changes(elections)) == 1


def test_history_keeps_only_latest_changes() -> None:
    elections = ElectionHistory("node0")
    for term in range(MAX_ELECTIONS):
        elections.observe("candidate" if term % 2 == 0 else "follower", term, None, float(term))
    elections.observe("leader", MAX_ELECTIONS, "node0", 0.5)
    seen = _changes(elections)
    assert len(seen) == MAX_ELECTIONS
    assert seen[0][1] == 1
    assert seen[-1][4] == "leader"
