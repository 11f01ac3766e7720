"""A Byzantine node, for testing how correct nodes respond to it.

Runs like ``p2pfl-node``. The file ``attack.txt`` next to its configuration selects the current attack (``ATTACKS``).
Each time the node has carried out an attack, it appends a line to ``performed.txt``.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from unittest.mock import patch

import msgspec

from appliance.cli.main import main
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName, Term
from appliance.common.model_metadata import GlobalModel
from appliance.consensus.driver import ConsensusDriver
from appliance.node.handlers.aggregator import AggregatorHandler
from appliance.node.node import RunningNode
from appliance.pki.request_signing import sign_request
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.requests import RemoveMember, SetStudyState, SiteRequest
from appliance.raft.core import Raft
from appliance.raft.hash_chain import next_point
from appliance.raft.messages import AppendEntries, Entry, Index, LogPoint, QuorumCertificate, RaftMessage
from appliance.raft.ready import Role
from appliance.rounds.actions import CommonAggregatorAction
from appliance.systemd.notify import Notifier
from tests.unit.consensus.loopback import claims_to_lead

LIE, TOLD = "attack.txt", "performed.txt"

CLAIMS = "claims leadership of the highest term"
UNREADABLE = "proposes an undecodable entry"
TWO_HISTORIES = "sends one follower a conflicting log"
IDLE = "runs no rounds as the leader"
FOR_OTHERS = "removes a member unilaterally and forges its request"
LIES = (CLAIMS, UNREADABLE, TWO_HISTORIES, IDLE, FOR_OTHERS)

_tick, _send, _perform = RunningNode._tick, ConsensusDriver._send, AggregatorHandler.execute


class Liar:
    """Replacements for the node's methods that carry out the selected attack."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lied_in: Term = 0
        self._other: Entry | None = None
        """The conflicting entry that one follower receives instead of the real one."""
        self.lie = ""

    def _told(self) -> None:
        with (self._folder / TOLD).open("a") as file:
            file.write(f"{self.lie}\n")

    def tick(self, node: RunningNode, notifier: Notifier) -> None:
        """Carry out the attacks that need only a message or a proposal."""
        _tick(node, notifier)
        with contextlib.suppress(FileNotFoundError):
            self.lie = (self._folder / LIE).read_text()
        consensus = node._services.consensus
        assert isinstance(consensus, ConsensusDriver)
        if self.lie == CLAIMS:
            me, members = node._core.node, consensus.status().membership
            for claim in claims_to_lead(me, members, node._services.signer.sign):
                for peer in members.voters.keys() - {me}:
                    consensus._transport.send(peer, claim)
            self._told()
        elif node._core.is_leading and self._lied_in != node._core.term and self.lie in {UNREADABLE, FOR_OTHERS}:
            self._lied_in = node._core.term
            consensus._raft._validate = lambda _: None
            work = self._propose_unreadable(consensus) if self.lie == UNREADABLE else self._speak_for(node, consensus)
            node._dispatcher._executor.spawn(work)

    async def _propose_unreadable(self, consensus: ConsensusDriver) -> None:
        if await consensus.propose(b"not a valid entry"):
            self._told()

    async def _speak_for(self, node: RunningNode, consensus: ConsensusDriver) -> None:
        victim = max(consensus.status().membership.voters.keys() - {node._core.node})
        study = node._core.studies.latest
        assert study is not None
        with contextlib.suppress(OperatorError):  # it lost leadership, and retries in its next term as leader
            await node._dispatcher.requests.submit(RemoveMember(victim))
            await consensus.remove_member(victim)
            demand = SiteRequest(bytes(16), victim, 1000, SetStudyState(study, "stop"))
            forged = sign_request(demand, node._services.credentials.identity, node._config.cluster.name)
            if await consensus.propose(msgspec.msgpack.encode(forged)):
                self._told()

    def perform(self, leading: AggregatorHandler, action: CommonAggregatorAction) -> None:
        """Drop the aggregator's actions during the ``IDLE`` attack."""
        if self.lie == IDLE:
            self._told()
        else:
            _perform(leading, action)

    def send(self, driver: ConsensusDriver, messages: Iterable[tuple[NodeName, RaftMessage]]) -> None:
        """Send one follower a conflicting entry, and the commit certificate to only one other; then stop sending."""
        raft = driver._raft
        if self.lie != TWO_HISTORIES or raft.role is not Role.LEADER:
            self._other = None
            _send(driver, messages)
            return
        deceived, informed, _ = sorted(raft.voters.voters.keys() - {driver._node})
        for peer, message in messages:
            if self._other is None and isinstance(message, AppendEntries):
                self._other = next(filter(None, map(functools.partial(_another, raft.term), message.entries)), None)
            if self._other is None:
                _send(driver, [(peer, message)])
            elif self._lied_in == raft.term:
                continue
            elif isinstance(message, AppendEntries) and peer == deceived:
                _send(driver, [(peer, _retold(raft, message, self._other))])
            elif not _commits(message, self._other.index):
                _send(driver, [(peer, message)])
            elif peer == informed:
                _send(driver, [(peer, message)])
                assert raft._leader_state is not None
                if raft._leader_state._followers[deceived].match >= self._other.index:
                    self._lied_in = raft.term
                    self._told()


def _another(term: Term, entry: Entry) -> Entry | None:
    """Return a different but equally valid entry, if ``entry`` holds a global model of this term."""
    with contextlib.suppress(RemoteError):
        found = decode_entry_payload(entry.data) if (entry.kind, entry.term) == ("data", term) else None
        if isinstance(found, GlobalModel):
            return msgspec.structs.replace(entry, data=msgspec.msgpack.encode(found.with_timestamp(1.0)))
    return None


def _retold(raft: Raft, message: AppendEntries, other: Entry) -> AppendEntries:
    """Rewrite the message for a log that contains the conflicting entry."""
    entries = tuple(other if entry.index == other.index else entry for entry in message.entries)
    return msgspec.structs.replace(message, previous=_mark(raft, message.previous, other), entries=entries)


def _mark(raft: Raft, mark: LogPoint, other: Entry) -> LogPoint:
    if mark.index < other.index:
        return mark
    before = raft.log.point_at(other.index - 1)
    assert before is not None
    return functools.reduce(next_point, [other, *raft.log.entries(other.index + 1, mark.index)], before)


def _commits(message: RaftMessage, index: Index) -> bool:
    return isinstance(message, QuorumCertificate) and message.claim.kind == "sure" and message.claim.mark.index >= index


def _function(method: Callable[..., None]) -> Callable[..., None]:
    """Wrap a bound method in a function, so that it also receives the instance when patched into a class."""

    def call(*arguments: object) -> None:
        method(*arguments)

    return call


if __name__ == "__main__":
    liar = Liar(Path(sys.argv[-1]).parent)
    with (
        patch.object(RunningNode, "_tick", _function(liar.tick)),
        patch.object(ConsensusDriver, "_send", _function(liar.send)),
        patch.object(AggregatorHandler, "execute", _function(liar.perform)),
    ):
        main()
