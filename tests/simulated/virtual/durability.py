"""Checks that all state that a node has acknowledged is on its disk when it crashes."""

import shutil
from collections.abc import Iterable
from pathlib import Path

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.messages import (
    NULL_ENTRY_ID,
    AppendEntriesReply,
    EntryId,
    LogPoint,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    SignedVote,
)
from appliance.common.ids import NodeName
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import UpdateStore
from appliance.node.node import RunningNode
from appliance.system.checksummed import Absent
from tests.memberships import make_membership


class DurabilityChecker:
    """Records the votes and acknowledgements that one node process sends."""

    def __init__(self, name: NodeName, node: RunningNode) -> None:
        self._name = name
        self._node = node
        self._term = 0
        self._vote: tuple[int, NodeName | None] = 0, None
        self._appended = 0, 0
        self._prepare_vote: LogPoint = GENESIS
        self._commit_vote: EntryId = NULL_ENTRY_ID
        consensus = node._services.consensus
        send = consensus._send  # type: ignore[attr-defined]

        def recording_send(messages: Iterable[tuple[NodeName, RaftMessage]]) -> None:
            messages = list(messages)
            for peer, message in messages:
                self._record(peer, message)
            send(messages)

        consensus._send = recording_send  # type: ignore[attr-defined]

    def _record(self, peer: NodeName, message: RaftMessage) -> None:
        match message:
            case RequestVote(term=term, is_pre_vote=False):
                self._vote = term, self._name
            case RequestVoteReply(term=term, is_pre_vote=False, granted=True):
                self._vote = term, peer
            case AppendEntriesReply(term=term, accepted=True, index=index):
                self._appended = max(self._appended, (term, index))
            case SignedVote(vote) if vote.kind == "held":
                self._prepare_vote = max(self._prepare_vote, vote.point, key=lambda point: point.entry_id)
            case SignedVote(vote):
                self._commit_vote = max(self._commit_vote, vote.point.entry_id)

    def check(self, state: Path) -> None:
        """Raise AssertionError if acknowledged state is missing from the state directory."""
        core = self._node._core
        missing = core.stored - ModelStore(state / "models").digests()
        assert not missing, f"{self._name} reported models {missing} as stored, but they are missing"
        for study, pending in core.participant.updates.by_study.items():
            stored = UpdateStore(state / "update").get(study)
            assert not isinstance(stored, Absent), f"{self._name} lost its finished update for round {pending.round}"
        self._check_log(state / "consensus")

    def _check_log(self, directory: Path) -> None:
        copy = directory.with_name("consensus.inspected")  # opening a log may repair it, which is the node's job
        shutil.copytree(directory, copy)
        with ConsensusLog(copy) as file:
            vote, log = (
                file.hard_state,
                Log(file.recovered, file.hard_state.commit, make_membership([self._name])),
            )
        shutil.rmtree(copy)
        (voted_in, candidate), (term, index) = self._vote, self._appended
        assert vote.term >= max(voted_in, term), f"{self._name} regressed to term {vote.term}"
        is_same = vote.term > voted_in or vote.voted_for == candidate
        assert is_same, f"{self._name} lost its vote for {candidate} in term {voted_in}"
        is_durable = vote.term > term or log.last_index >= index
        assert is_durable, f"{self._name} acknowledged entries up to {index}, but its log ends at {log.last_index}"
        is_durable = log.last_term > self._prepare_vote.term or log.matches(self._prepare_vote)
        assert is_durable, (
            f"{self._name} signed a prepare for {self._prepare_vote}, but its log ends at {log.last_point}"
        )
        prepared = NULL_ENTRY_ID if vote.prepared_qc is None else vote.prepared_qc.vote.point.entry_id
        assert prepared >= self._commit_vote, (
            f"{self._name} signed a commit for {self._commit_vote}, but its prepared point is {prepared}"
        )
