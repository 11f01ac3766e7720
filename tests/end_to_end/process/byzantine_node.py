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
from appliance.cluster.consensus.driver import ConsensusDriver
from appliance.cluster.pki.request_signing import sign_request
from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hash_chain import next_point
from appliance.cluster.raft.messages import AppendEntries, Entry, Index, LogPoint, QuorumCertificate, RaftMessage
from appliance.cluster.raft.ready import Role
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName, Term
from appliance.federation.rounds.actions import CommonAggregatorAction
from appliance.node.handlers.aggregator import AggregatorHandler
from appliance.node.node import RunningNode
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import RemoveMember, SetStudyState, SiteRequest
from appliance.system.sd_notify import Notifier
from tests.unit.cluster.consensus.loopback import forge_leadership_claims

ATTACK_FILE, PERFORMED_FILE = "attack.txt", "performed.txt"

CLAIM_LEADERSHIP = "claims leadership of the highest term"
UNDECODABLE = "proposes an undecodable entry"
EQUIVOCATE = "sends one follower a conflicting log"
IDLE = "runs no rounds as the leader"
IMPERSONATE = "removes a member unilaterally and forges its request"
ATTACKS = (CLAIM_LEADERSHIP, UNDECODABLE, EQUIVOCATE, IDLE, IMPERSONATE)

_tick, _send, _execute = RunningNode._tick, ConsensusDriver._send, AggregatorHandler.execute


class Adversary:
    """Replacements for the node's methods that carry out the selected attack."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._attacked_term: Term = 0
        self._conflicting: Entry | None = None
        """The conflicting entry that one follower receives instead of the real one."""
        self.attack = ""

    def _record_attack(self) -> None:
        with (self._folder / PERFORMED_FILE).open("a") as file:
            file.write(f"{self.attack}\n")

    def tick(self, node: RunningNode, notifier: Notifier) -> None:
        """Carry out the attacks that need only a message or a proposal."""
        _tick(node, notifier)
        with contextlib.suppress(FileNotFoundError):
            self.attack = (self._folder / ATTACK_FILE).read_text()
        consensus = node._services.consensus
        assert isinstance(consensus, ConsensusDriver)
        if self.attack == CLAIM_LEADERSHIP:
            me, members = node._core.node, consensus.status().membership
            for claim in forge_leadership_claims(me, members, node._services.signer.sign):
                for peer in members.voters.keys() - {me}:
                    consensus._transport.send(peer, claim)
            self._record_attack()
        elif (
            node._core.is_leading
            and self._attacked_term != node._core.term
            and self.attack in {UNDECODABLE, IMPERSONATE}
        ):
            self._attacked_term = node._core.term
            consensus._raft._validate = lambda _: None
            work = (
                self._propose_undecodable(consensus)
                if self.attack == UNDECODABLE
                else self._impersonate(node, consensus)
            )
            node._dispatcher._executor.spawn(work)

    async def _propose_undecodable(self, consensus: ConsensusDriver) -> None:
        if await consensus.propose(b"not a valid entry"):
            self._record_attack()

    async def _impersonate(self, node: RunningNode, consensus: ConsensusDriver) -> None:
        victim = max(consensus.status().membership.voters.keys() - {node._core.node})
        study = node._core.studies.latest
        assert study is not None
        with contextlib.suppress(OperatorError):  # it lost leadership, and retries in its next term as leader
            await node._dispatcher.handlers.requests.submit(RemoveMember(victim))
            await consensus.remove_member(victim)
            request = SiteRequest(bytes(16), victim, 1000, SetStudyState(study, "stop"))
            forged = sign_request(request, node._services.credentials.identity, node._config.cluster.name)
            if await consensus.propose(msgspec.msgpack.encode(forged)):
                self._record_attack()

    def execute(self, handler: AggregatorHandler, action: CommonAggregatorAction) -> None:
        """Drop the aggregator's actions during the ``IDLE`` attack."""
        if self.attack == IDLE:
            self._record_attack()
        else:
            _execute(handler, action)

    def send(self, driver: ConsensusDriver, messages: Iterable[tuple[NodeName, RaftMessage]]) -> None:
        """Send one follower a conflicting entry, and the commit certificate to only one other; then stop sending."""
        raft = driver._raft
        if self.attack != EQUIVOCATE or raft.role is not Role.LEADER:
            self._conflicting = None
            _send(driver, messages)
            return
        deceived, informed, _ = sorted(raft.voters.voters.keys() - {driver._node})
        for peer, message in messages:
            if self._conflicting is None and isinstance(message, AppendEntries):
                self._conflicting = next(
                    filter(None, map(functools.partial(_conflicting_entry, raft.term), message.entries)), None
                )
            if self._conflicting is None:
                _send(driver, [(peer, message)])
            elif self._attacked_term == raft.term:
                continue
            elif isinstance(message, AppendEntries) and peer == deceived:
                _send(driver, [(peer, _with_conflicting_entry(raft, message, self._conflicting))])
            elif not _commits(message, self._conflicting.index):
                _send(driver, [(peer, message)])
            elif peer == informed:
                _send(driver, [(peer, message)])
                assert raft._leader_state is not None
                if raft._leader_state._followers[deceived].match >= self._conflicting.index:
                    self._attacked_term = raft.term
                    self._record_attack()


def _conflicting_entry(term: Term, entry: Entry) -> Entry | None:
    """Return a different but equally valid entry, if ``entry`` holds a global model of this term."""
    with contextlib.suppress(RemoteError):
        payload = decode_entry_payload(entry.data) if (entry.kind, entry.term) == ("data", term) else None
        if isinstance(payload, GlobalModel):
            return msgspec.structs.replace(entry, data=msgspec.msgpack.encode(payload.with_timestamp(1.0)))
    return None


def _with_conflicting_entry(raft: Raft, message: AppendEntries, conflicting: Entry) -> AppendEntries:
    """Rewrite the message for a log that contains the conflicting entry."""
    entries = tuple(conflicting if entry.index == conflicting.index else entry for entry in message.entries)
    return msgspec.structs.replace(
        message, previous=_forked_point(raft, message.previous, conflicting), entries=entries
    )


def _forked_point(raft: Raft, point: LogPoint, conflicting: Entry) -> LogPoint:
    if point.index < conflicting.index:
        return point
    before = raft.log.point_at(conflicting.index - 1)
    assert before is not None
    return functools.reduce(next_point, [conflicting, *raft.log.entries(conflicting.index + 1, point.index)], before)


def _commits(message: RaftMessage, index: Index) -> bool:
    return isinstance(message, QuorumCertificate) and message.vote.kind == "sure" and message.vote.point.index >= index


def _as_function(method: Callable[..., None]) -> Callable[..., None]:
    """Wrap a bound method in a function, so that it also receives the instance when patched into a class."""

    def call(*arguments: object) -> None:
        method(*arguments)

    return call


if __name__ == "__main__":
    adversary = Adversary(Path(sys.argv[-1]).parent)
    with (
        patch.object(RunningNode, "_tick", _as_function(adversary.tick)),
        patch.object(ConsensusDriver, "_send", _as_function(adversary.send)),
        patch.object(AggregatorHandler, "execute", _as_function(adversary.execute)),
    ):
        main()
