"""How the raftos engine decodes its log entries, tested without the raftos package."""

import base64
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from appliance.cluster.consensus.raftos_engine import RaftosEngine
from appliance.cluster.raft.messages import Entry


class _Log(dict[int, dict[str, int]]):
    last_applied = 0


@pytest.mark.parametrize("written", ["leads", "no-op"])
def test_first_entry_of_term_is_not_applied_as_data(written: str) -> None:
    """Version 0.1 called it ``no-op``."""
    applied: list[Entry] = []
    engine: Any = RaftosEngine.__new__(RaftosEngine)
    engine._report_role_change = lambda: None
    engine._turns = Counter()
    engine._parts = []
    engine._node = SimpleNamespace(state=SimpleNamespace(log=_Log({1: {"term": 1}})))
    engine._state_machine = SimpleNamespace(on_committed=applied.extend)
    engine._apply({written: base64.b64encode(b"node0").decode()})
    assert [entry.kind != "data" for entry in applied] == [True]
    assert engine._turns == {"node0": 1}
