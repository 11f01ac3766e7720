"""All nodes reach the same study state for any log, including a node that restarts from a snapshot."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Rounds
from tests.unit.federation.rounds.entries import INITIAL_MODEL, STUDY, Log, observable_state

NAMES = st.sampled_from(["a", "b", "c"])
STOPPING_RULES = st.builds(Rounds, last=st.integers(1, 4), patience=st.integers(1, 3))
STUDIES = st.builds(lambda name, rounds: replace(STUDY, name=name, rounds=rounds), NAMES, STOPPING_RULES)
CHANGES = st.one_of(
    st.builds(StartStudy, STUDIES, st.just(INITIAL_MODEL)),
    st.builds(SetApproval, NAMES, STUDIES.map(lambda study: study.digest), st.booleans()),
    st.builds(SetStudyState, NAMES, st.sampled_from(["pause", "resume", "stop", "delete"])),
)
REQUESTS = st.builds(
    CommittedChange,
    st.integers(0, 30).map(lambda number: number.to_bytes(16)),
    st.sampled_from(["node0", "node1"]),
    st.just(0.0),
    CHANGES,
)
PROPOSALS = st.tuples(NAMES, st.sampled_from([None, 0.3, 0.5, 0.9]))
STALE = st.integers(0, 5)
"""A stale proposal from this many rounds ago, by a leader that has since been replaced."""


def _apply(studies: Studies, entry: CommittedChange | GlobalModel) -> bool:
    return studies.apply_change(entry) if isinstance(entry, CommittedChange) else studies.apply_model(entry)


def _check(studies: Studies) -> None:
    """Check that every lineage is a single chain, and that no two models share a round."""
    rounds: list[int] = []
    for state in studies.by_name.values():
        for before, after in pairwise(state.lineage.entries):
            assert after.base == before.digest
            assert after.version == before.version + (not after.is_tally)
        assert len(state.lineage.models) <= (state.study.rounds.last or 0) + 1, "it trained beyond its last round"
        rounds += [model.round for model in state.lineage.entries]
    assert len(rounds) == len(set(rounds))
    assert max(rounds, default=-1) < studies.next_round


@given(st.lists(st.one_of(REQUESTS, PROPOSALS, PROPOSALS, STALE), max_size=60), st.integers(0, 60))
def test_replicas_agree_for_any_history_and_snapshot_point(
    story: list[CommittedChange | tuple[str, float | None] | int], cut: int
) -> None:
    leader, other = Log(), Studies()
    proposed: list[GlobalModel] = []
    for number, step in enumerate(story):
        entry: CommittedChange | GlobalModel
        if isinstance(step, CommittedChange):
            entry = step
        elif isinstance(step, tuple) and step[0] in leader.studies.by_name:
            entry = leader.next_proposal(*step)
            proposed.append(entry)
        elif isinstance(step, int) and step < len(proposed):
            entry = proposed[-1 - step]
        else:
            continue
        if number == cut:
            other = Studies.decode(other.encode())
        assert _apply(leader.studies, entry) is _apply(other, entry)
        assert observable_state(leader.studies) == observable_state(other)
        _check(other)
