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
    engine._turns = Counter()
    engine._parts = []
    engine._node = SimpleNamespace(state=SimpleNamespace(log=_Log({1: {"term": 1}})))
    engine._state_machine = SimpleNamespace(on_committed=applied.extend)
    engine._apply({written: base64.b64encode(b"node0").decode()})
    assert [entry.kind != "data" for entry in applied] == [True]
    assert engine._turns == {"node0": 1}


def test_long_log_is_applied_in_batches():
    applied = []
    engine = RaftosEngine.__new__(RaftosEngine)
    log = _Log({index: {"command": index} for index in range(1, 101)})
    log.commit_index = 100
    engine._node = SimpleNamespace(state=SimpleNamespace(log=log))
    engine._apply = applied.append
    engine._clock = lambda: 0.001 * len(applied)

    assert not engine._apply_committed()
    while not engine._apply_committed():
        pass
    assert applied == list(log)
