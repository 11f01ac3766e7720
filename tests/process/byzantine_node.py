"""A node that lies, for the test of what the others make of it.

As ``p2pfl-node``; the file ``lie.txt`` beside its configuration names the lie that it tells now (``LIES``). The file
``told.txt`` gets a line whenever it has told one.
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

LIE, TOLD = "lie.txt", "told.txt"

CLAIMS = "claims to lead the last term"
UNREADABLE = "proposes what nobody can read"
TWO_HISTORIES = "tells one of the others another history"
IDLE = "leads and does nothing"
FOR_OTHERS = "removes a member alone, and asks in another one's name"
LIES = (CLAIMS, UNREADABLE, TWO_HISTORIES, IDLE, FOR_OTHERS)

_tick, _send, _perform = RunningNode._tick, ConsensusDriver._send, AggregatorHandler.execute


class Liar:
    """What this node lies about now."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lied_in: Term = 0
        self._other: Entry | None = None
        """What one of the others is told in the place of an entry."""
        self.lie = ""

    def _told(self) -> None:
        with (self._folder / TOLD).open("a") as file:
            file.write(f"{self.lie}\n")

    def tick(self, node: RunningNode, notifier: Notifier) -> None:
        """Tell what takes no more than a message or a proposal."""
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
        if await consensus.propose(b"nobody can read this"):
            self._told()

    async def _speak_for(self, node: RunningNode, consensus: ConsensusDriver) -> None:
        victim = max(consensus.status().membership.voters.keys() - {node._core.node})
        study = node._core.studies.latest
        assert study is not None
        with contextlib.suppress(OperatorError):  # it leads no more, and tries again when it does
            await node._dispatcher.requests.submit(RemoveMember(victim))
            await consensus.remove_member(victim)
            demand = SiteRequest(bytes(16), victim, 1000, SetStudyState(study, "stop"))
            forged = sign_request(demand, node._services.credentials.identity, node._config.cluster.name)
            if await consensus.propose(msgspec.msgpack.encode(forged)):
                self._told()

    def perform(self, leading: AggregatorHandler, action: CommonAggregatorAction) -> None:
        """Lead no round."""
        if self.lie == IDLE:
            self._told()
        else:
            _perform(leading, action)

    def send(self, driver: ConsensusDriver, messages: Iterable[tuple[NodeName, RaftMessage]]) -> None:
        """Tell one of the others another history, and only one that an entry is committed; then fall silent."""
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
    """Return an entry as valid as this one, if it holds a model of this term."""
    with contextlib.suppress(RemoteError):
        found = decode_entry_payload(entry.data) if (entry.kind, entry.term) == ("data", term) else None
        if isinstance(found, GlobalModel):
            return msgspec.structs.replace(entry, data=msgspec.msgpack.encode(found.with_timestamp(1.0)))
    return None


def _retold(raft: Raft, message: AppendEntries, other: Entry) -> AppendEntries:
    """Return the same about a log in which another entry stands."""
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
    """Return what can take a method's place in a class: it gets the object too."""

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
