"""The consensus event loop. It feeds messages and time to the Raft core, and executes each ``Ready`` in order."""

import asyncio
import contextlib
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import TypeVar

from appliance.common.clock import Clock
from appliance.common.errors import ApplianceError, OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.log_throttle import Throttle
from appliance.common.settings import Cluster, Consensus, Member
from appliance.consensus.addresses import check_places, members_of, membership_of
from appliance.consensus.interfaces import Signatures, StateMachine, Transport
from appliance.consensus.peers import Liveness, PeerAddresses
from appliance.consensus.status import ConsensusStatus, LogFaultMonitor, status_of
from appliance.raft.core import Raft
from appliance.raft.membership import alternatives
from appliance.raft.membership import membership_of as membership_of_entry
from appliance.raft.messages import Entry, Index, RaftMessage, check_proposal, decode, encode
from appliance.raft.ready import Ready, RoleChange
from appliance.raft.snapshot import decode_snapshot, encode_snapshot
from appliance.storage.wal import ConsensusLog

T = TypeVar("T")

COMPACT_AFTER = 4096
"""Committed entries between snapshots. Half as many stay in the log, for lagging followers."""

FETCH_EVERY = 2.0
"""The minimum interval between snapshot requests."""

_INBOX = 4096
"""The number of messages that may queue behind a slow disk. Further ones are dropped, as by a full socket buffer."""

_CERTIFICATE = b"\x30"
"""The first byte of a DER certificate, and of no consensus message. Sent alone, it requests a peer's certificates."""

ASK_EVERY_S = 1.0
"""The minimum interval between certificate requests."""

COMPLAIN_EVERY_S = 60.0
"""The minimum interval between log lines for the same peer and reason."""

_AHEAD = "this node entered a later term in a failed election, and signs nothing until the next election"

_log = logging.getLogger(__name__)


class ConsensusDriver:
    """Runs consensus on one node, as an async context manager. Everything but disk I/O runs on the event loop.

    Args:
        cluster: this node's configuration. The current members may differ; the log defines them.
        directory: holds the write-ahead log. No other process may use it.
        compact_after: see ``SNAPSHOT_INTERVAL_ENTRIES``.
        signer: signs this node's votes, and verifies those of others.
        joins: this node is joining a running cluster, and waits until the leader adds it.

    Raises OperatorError on entry (StateError for a problem with the directory).
    """

    def __init__(
        self,
        *,
        me: NodeName,
        cluster: Cluster,
        settings: Consensus,
        folder: Path,
        random: random.Random,
        clock: Clock,
        application: StateMachine,
        lanes: Transport,
        signatures: Signatures,
        compact_after: int = COMPACT_AFTER,
        joins: bool = False,
    ) -> None:
        self._me = me
        self._cluster = cluster
        self._settings = settings
        self._folder = folder
        self._random = random
        self._clock = clock
        self._application = application
        self._lanes = lanes
        self._compact_after = compact_after
        self._signatures = signatures
        told = membership_of(cluster)
        self._others = alternatives(told, me, cluster.members[me].place)
        # A joining node has no vote until it is promoted, so its bootstrap membership excludes it.
        self._bootstrap = told.without(me) if joins else told
        self._inbox: list[Callable[[Monotonic], None]] = []
        self._answers: list[asyncio.Future[None]] = []
        self._partners = PeerAddresses()
        self._losses = LogFaultMonitor()
        self._met: set[NodeName] = set()
        self._parted: set[NodeName] = set()
        """Peers whose connections have all closed."""
        self._awake = asyncio.Event()
        self._stopping = False
        self._contradictions = 0
        self._former_leader: NodeName | None = None
        self.ticks = 0
        """The number of loop iterations, which shows that the loop is not stuck."""
        self.refused: Counter[NodeName | None] = Counter()
        """The number of rejected messages per peer."""
        self._complaints = Throttle(COMPLAIN_EVERY_S)
        self._fetch_due = self._ask_due = clock()
        self._raft: Raft
        self._log: ConsensusLog
        self._liveness: Liveness
        self._task: asyncio.Task[None]

    async def __aenter__(self) -> "ConsensusDriver":
        loop = asyncio.get_running_loop()
        async with contextlib.AsyncExitStack() as stack:
            # A dedicated thread, so that writes don't queue behind the process's other blocking work.
            self._writer = stack.enter_context(ThreadPoolExecutor(1, "consensus log"))
            self._log = await loop.run_in_executor(self._writer, ConsensusLog, self._folder)
            stack.push_async_callback(loop.run_in_executor, self._writer, self._log.close)
            now = self._clock()
            self._liveness = Liveness(self._cluster.members.keys() - {self._me}, now)
            self._raft = Raft(
                node=self._me,
                bootstrap=self._bootstrap,
                settings=self._settings,
                hard_state=self._log.hard_state,
                kept=self._log.kept,
                random=self._random,
                now=now,
                keys=self._signatures,
                others=self._others,
                accepts=self._accepts,
                validate=self._application.validate,
            )
            self._lanes.attach(self._on_message, self._on_met, self._on_parted)
            self._task = asyncio.create_task(self._run(), name="consensus")
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # Signal the task instead of cancelling it, so that a write in progress finishes before its file is closed.
        self._stopping = True
        self._awake.set()
        await asyncio.wait([self._task])
        await self._stack.aclose()
        failure = None if self._task.cancelled() else self._task.exception()
        if error is None and failure is not None:
            raise failure

    async def wait(self) -> None:
        """Wait until the driver stops. Raises the error that stopped it, if any, such as a StateError from the disk."""
        await asyncio.shield(self._task)

    async def propose(self, data: bytes) -> tuple[Index, Term] | None:
        """Propose an entry, and return its index and term once it is durable here; None if this node can't propose.

        The entry is committed when ``on_committed`` delivers that index with that term, and lost if the term differs.
        Raises StateError if the disk failed, ValueError if the data is too large, and OperatorError if the validator
        rejects it.
        """
        check_proposal(data)  # also here, because a ValueError inside the loop would stop consensus
        return await self._ask(lambda now: self._raft.propose(data, now))

    async def add(self, node: NodeName, member: Member) -> None:
        """Add a node as a learner, which is promoted once it has caught up. Only the leader can do this.

        Returns once the change is durable here. It is committed when ``status().membership`` shows it. Raises
        OperatorError if the change is rejected.
        """
        await self._ask(lambda now: self._raft.add(node, member.place, now))

    async def remove(self, node: NodeName) -> None:
        """Remove a member, which may be this node. Only the leader can; it returns and raises as adding one does."""
        await self._ask(lambda now: self._raft.remove(node, now))

    async def guard(self) -> None:
        """Enable BFT mode. Only the leader can; it returns and raises as adding a member does."""
        await self._ask(self._raft.guard)

    async def transfer(self, target: NodeName | None = None) -> bool:
        """Start a leadership transfer (``Raft.transfer_leadership``), and return whether it started."""
        return await self._ask(lambda now: self._raft.transfer(now, target))

    async def resign(self) -> bool:
        """Start to resign (``Raft.resign``). Returns False if this node is not the leader, or is the only voter."""
        return await self._ask(self._raft.resign)

    def live_peers(self) -> frozenset[NodeName]:
        """Return the peers that recently sent an authenticated message."""
        return self._liveness.live(self._clock())

    def snapshot(self) -> bytes | None:
        """Return the latest snapshot, encoded for a follower that requests it; None if there is none."""
        snapshot = self._raft.log.snapshot
        return None if snapshot is None else encode_snapshot(snapshot)

    def install(self, sender: NodeName, content: bytes) -> None:
        """Handle a snapshot requested by ``StateMachine.fetch_snapshot``. Raises RemoteError if it is malformed."""
        snapshot = decode_snapshot(content)
        self._inbox.append(lambda now: self._raft.install(sender, snapshot, now))
        self._awake.set()

    @property
    def faults(self) -> dict[str, str]:
        """The current consensus faults, as messages keyed by subject."""
        stranger = self._raft.stranger
        told = {} if stranger is None else {"members": f"{stranger} reports voters that differ from cluster.members"}
        ahead = {"signing": _AHEAD} if self._raft.is_ahead else {}
        return {**self._losses.faults, **told, **ahead}

    def status(self) -> ConsensusStatus:
        return status_of(self._raft)

    # --- event loop ---------------------------------------------------------------------------------------------------

    async def _ask(self, question: Callable[[Monotonic], T]) -> T:
        """Run a call on the core inside the loop, and return its result once the resulting ``Ready`` is executed."""
        carried_out: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        answers: list[T] = []

        def ask(now: Monotonic) -> None:
            try:
                answers.append(question(now))
            except OperatorError as error:
                carried_out.set_exception(error)
            else:
                self._answers.append(carried_out)

        self._inbox.append(ask)
        self._awake.set()
        await self._answer(carried_out)
        return answers[0]

    async def _answer(self, answer: asyncio.Future[T]) -> T:
        """Wait for a future. Raises if the driver stops first."""
        waiting: list[asyncio.Future[T] | asyncio.Task[None]] = [answer, self._task]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if not answer.done():
            await asyncio.shield(self._task)
            raise ApplianceError("consensus has stopped on this node")
        return answer.result()

    def _on_message(self, sender: NodeName, content: bytes) -> None:
        self._liveness.heard(sender, self._clock())
        try:
            if content == _CERTIFICATE:
                self._introduce_to(sender)
                return
            if content.startswith(_CERTIFICATE):
                self._signatures.learn(content)
                return
            message = decode(content)
        except RemoteError as error:
            self._refuse(sender, error.reason)
            return
        if len(self._inbox) >= _INBOX:
            return

        def step(now: Monotonic) -> None:
            try:
                self._raft.step(sender, message, now)
            except RemoteError as error:
                self._refuse(sender, error.reason)

        self._inbox.append(step)
        self._awake.set()

    def _accepts(self, entry: Entry) -> bool:
        """Return whether an entry passes the stateless checks, as every entry from a correct leader does."""
        if entry.kind != "members":
            return self._application.accepts(entry.data) if entry.kind == "data" else entry.kind == "leads"
        try:
            check_places(membership_of_entry(entry))
        except RemoteError:
            return False
        return True

    def _refuse(self, sender: NodeName, reason: str) -> None:
        self.refused[sender] += 1
        if self._complaints.allows((sender, reason), self._clock()):
            text = (
                "consensus rejected a message from %s: %s; that node may run another version, be damaged, or be "
                "Byzantine: compare the versions first (p2pfl-node status), then read its log"
            )
            _log.warning(text, sender, reason, extra={"peer": sender})

    def forsake(self) -> None:
        """Stop honouring the leader's lease; see ``Raft.revoke_lease``."""
        self._inbox.append(lambda _: self._raft.forsake())
        self._awake.set()

    def restore_lease(self) -> None:
        """Honour the leader's lease again."""
        self._inbox.append(lambda _: self._raft.restore_lease())
        self._awake.set()

    def introduce(self) -> None:
        """Send all known certificates to all peers, after this node's own was renewed."""
        for peer in self._partners.places.keys() - {self._me}:
            self._introduce_to(peer)

    def _introduce_to(self, peer: NodeName) -> None:
        for certificate in self._signatures.certificates:
            self._lanes.send(peer, certificate)

    def _ask_for_certificates(self, now: Monotonic) -> None:
        if self._signatures.unsure and now >= self._ask_due:
            self._signatures.unsure, self._ask_due = False, Monotonic(now + ASK_EVERY_S)
            for peer in self._partners.places.keys() - {self._me}:
                self._lanes.send(peer, _CERTIFICATE)

    def _on_met(self, peer: NodeName) -> None:
        self._introduce_to(peer)
        self._met.add(peer)
        self._parted.discard(peer)
        self._inbox.append(lambda now: self._raft.met(peer, now))
        self._awake.set()

    def _on_parted(self, peer: NodeName) -> None:
        self._parted.add(peer)
        self._inbox.append(lambda now: self._raft.parted(peer, now))
        self._awake.set()

    async def _run(self) -> None:
        while not self._stopping:
            self.ticks += 1
            now = self._clock()
            inbox, self._inbox = self._inbox, []
            for action in inbox:
                action(now)
            if now >= self._raft.next_deadline:
                self._raft.tick(now)
            await self._carry_out(self._raft.ready())
            self._sign_life()
            self._ask_for_certificates(now)
            if self._partners.expire(now):
                self._lanes.set_members(self._partners.places)
            await self._sleep()

    async def _carry_out(self, ready: Ready) -> None:
        """Persist, then send, then apply (see ``Ready``). A failed write stops the driver."""
        answers, self._answers = self._answers, []
        if ready.must_save:
            await self._save(ready)
        self._send(ready.messages)
        if ready.members_changed:
            self._take_members()
        for change in ready.role_changes:
            self._tell(change)
        if ready.restored is not None:
            self._application.restore(ready.restored.state)
        self._apply(ready.committed)
        if ready.shown is not None:
            self._application.on_shown(ready.shown, self._raft.roll)
        if ready.fetch:
            self._fetch(ready.fetch)
        self._losses.observe(self._raft)
        for found in self._raft.contradictions[self._contradictions :]:
            self._application.on_contradiction(found)
        self._contradictions = len(self._raft.contradictions)
        for answer in answers:
            if not answer.done():
                answer.set_result(None)

    def _take_members(self) -> None:
        now = self._clock()
        members = members_of(self._raft.members, self._cluster)
        if self._me not in members:
            # This node is joining, or was removed and may be added again. Its log may not list the current leader.
            others = {name: place for name, place in self._cluster.members.items() if name != self._me}
            members = {**others, **members}
        # A node that is being removed stays a member until the removal is committed.
        reached = {**members_of(self._raft.settled_members, self._cluster), **members}
        self._liveness.set_peers(reached.keys() - {self._me}, now)
        self._partners.set_members(reached, now)
        self._lanes.set_members(self._partners.places)
        self._application.on_members(members)

    def _fetch(self, nodes: tuple[NodeName, ...]) -> None:
        now = self._clock()
        if now >= self._fetch_due:
            self._fetch_due = Monotonic(now + FETCH_EVERY)
            self._application.fetch_snapshot(nodes)

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries, and take a snapshot at each index where all nodes do."""
        log, done = self._raft.log, 0
        for count, entry in enumerate(entries, 1):
            if log.is_checkpoint(entry.index, self._compact_after):
                self._application.on_committed(entries[done:count])
                done = count
                # Signatures don't cover entries of release 0.1, so a cluster in BFT mode does not replicate them.
                is_old = log.membership_at(entry.index).guarded and log.has_unchained
                keep = 0 if is_old else self._compact_after // 2
                self._raft.compact(entry.index, self._application.snapshot(), keep)
                self._awake.set()
        if done < len(entries):
            self._application.on_committed(entries[done:])

    def _tell(self, change: RoleChange) -> None:
        if self._former_leader not in (None, change.leader):
            # A leader that was replaced for being silent counts as down at once, so that neither the next round nor
            # an anonymous route waits for it. A leader that resigned was just heard from, and is still connected.
            silent_s = 0.0 if self._former_leader in self._parted else self._settings.election_timeout_s / 2
            self._liveness.doubt(self._former_leader, silent_s, self._clock())
        self._former_leader = change.leader or self._former_leader
        self._application.on_role(change.role, change.term, change.leader)

    async def _save(self, ready: Ready) -> None:
        saving = asyncio.get_running_loop().run_in_executor(
            self._writer, self._log.save, ready.hard_state, ready.compaction, ready.truncate_from, ready.entries
        )
        while not saving.done():
            await asyncio.wait([saving], timeout=self._settings.heartbeat_interval_s)
            if not saving.done():
                self._send(self._raft.keep_alive())
        saving.result()

    def _send(self, messages: Iterable[tuple[NodeName, RaftMessage]]) -> None:
        now = self._clock()
        for peer, message in messages:
            self._lanes.send(peer, encode(message))
            self._liveness.told(peer, now)

    def _sign_life(self) -> None:
        # Ping new connections at once, so that the peer learns the prepared point with which this node started.
        peers = self._met.union(self._liveness.to_ping(self._clock()))
        self._met.clear()
        self._send([(peer, self._raft.sign_of_life()) for peer in sorted(peers)])

    async def _sleep(self) -> None:
        """Wait for a message, a call or the next deadline."""
        due = min(self._raft.next_deadline, self._liveness.next_ping)
        alarm = asyncio.get_running_loop().call_later(max(0.0, due - self._clock()), self._awake.set)
        try:
            await self._awake.wait()
        finally:
            alarm.cancel()
        self._awake.clear()
