"""Maintains the two consensus streams to one peer, and detects duplicate node identities.

Whichever side can dial opens the streams, and reopens them when they close.
"""

import asyncio
import contextlib
import math
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic, NodeName
from appliance.mesh.limits import REFUSED_S, Limits, PeerQuota
from appliance.mesh.stream import GREETED_WITHIN_S, ConsensusStream, FrameKind, Hello, read_hello, read_names
from appliance.protocol.versioning import PROTOCOL

WITHIN_S = 60.0
RETURNS = 3
"""The number of reappearances of an earlier boot ID, within the window, that indicates a duplicate."""
_REMEMBERED = 8


class DuplicateNodeDetector:
    """Detects that two processes run as the same member, because its directory was copied to another machine.

    Each start of a node has a random boot ID, which never appears again after the next start. Two processes with the
    same key keep replacing each other's connections, so their boot IDs alternate. Sans-I/O: time is an argument.
    """

    def __init__(self) -> None:
        self._starts: deque[bytes] = deque(maxlen=_REMEMBERED)
        self._latest = b""
        self._returns: deque[Monotonic] = deque(maxlen=RETURNS)

    def heard(self, start: bytes, now: Monotonic) -> bool:
        """Record the boot ID of a new stream. Return whether it is unknown, i.e. the peer has restarted."""
        is_new = start not in self._starts
        if is_new:
            self._starts.append(start)
        elif start != self._latest:
            self._returns.append(now)
        self._latest = start
        return is_new

    def run_twice(self, now: Monotonic) -> bool:
        """Return whether two processes have recently connected under this identity."""
        return len(self._returns) == RETURNS and now - self._returns[0] < WITHIN_S


GIVE_WAY_S = 1.0
"""Each side opens one stream. If the peer has not opened its own after this time, this node opens both."""
AGAIN_AFTER_S = 0.1, 1.0
"""The initial and the maximum backoff between connection attempts."""
CLOSED_FOR_S = 30.0
"""The interval for redialing a peer that accepts no connections from here but is reachable by another route."""
RENEWED_EVERY_S = 3600.0
"""Streams are replaced at this age: a new handshake confirms that both certificates are still valid."""
SETTLED_S = 5.0
"""The backoff is reset only if a stream stayed open for this long."""
_UNGREETED = 4
_THIRDS = 2
"""The number of relay nodes tried per attempt."""

LIMITS = Limits(messages_per_s=500.0, messages_at_once=10_000.0, bytes_per_s=8.0 * 2**20, bytes_at_once=64.0 * 2**20)
"""Shared by both streams. A leader sends about 20 frames per second, and more only to a lagging follower."""


class Owner(Protocol):
    """The services and callbacks that ``PeerStreams`` needs from its node."""

    @property
    def start(self) -> bytes:
        """The random ID of this start of the node (``Hello``)."""

    @property
    def cluster(self) -> str:
        """The cluster name in this node's configuration."""

    def dialled_by(self) -> frozenset[NodeName]:
        """Return the peers that dial this node."""

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that can relay to a peer, in an order that differs for each pair of nodes."""

    async def dial(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a direct stream. Raises OSError."""

    async def detour(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a stream through a relay node. Raises OSError."""

    def explain(self, peer: NodeName, error: BaseException) -> str:
        """Describe a connection failure for the operator."""

    def met(self, peer: NodeName) -> None:
        """Handle the opening of the first stream to a peer."""

    def parted(self, peer: NodeName) -> None:
        """Handle the close of the last stream to a peer."""

    def heard(self, peer: NodeName, content: bytes) -> None:
        """Handle a consensus message from a peer."""

    def called(self, peer: NodeName, content: bytes) -> None:
        """Handle a peer's request to be dialed back. Raises RemoteError."""

    def at_fault(self, peer: NodeName, reason: str) -> None:
        """Handle a protocol violation by a peer."""


class PeerStreams:
    """This node's end of the two streams to one peer.

    Attributes:
        dial_error: the reason why the last dial failed; empty if it succeeded or none was attempted.
        protocol: the peer's protocol version; None before its first ``HELLO``.
        dialed_by: the members that dial the peer, as reported by the peer.
    """

    def __init__(self, me: NodeName, peer: NodeName, owner: Owner) -> None:
        self.peer = peer
        self.problem = ""
        self.protocol: int | None = None
        self.dialled_by: frozenset[NodeName] = frozenset()
        self._owner = owner
        self._own = int(me > peer)
        self._loop = asyncio.get_running_loop()
        self._lanes: dict[int, ConsensusStream] = {}
        self._ungreeted: list[ConsensusStream] = []
        self._vacant_since = dict.fromkeys((0, 1), self._loop.time())
        self._again_at = self._dial_at = -math.inf
        self._pause_s = AGAIN_AFTER_S[0]
        self._allowance = PeerQuota(LIMITS, self._now())
        self._proven_since = -math.inf
        self._twins = DuplicateNodeDetector()
        self._called_twin_at = -math.inf
        self._news = asyncio.Event()
        self._task = self._loop.create_task(self._keep(), name=f"streams to {peer}")

    def _now(self) -> Monotonic:
        return Monotonic(self._loop.time())

    # --- state -------------------------------------------------------------------------------------------------------

    @property
    def lanes(self) -> list[ConsensusStream]:
        """The open streams, direct ones first."""
        return sorted(self._lanes.values(), key=lambda lane: bool(lane.through))

    @property
    def is_direct(self) -> bool:
        """Whether at least one stream is not relayed."""
        return any(not lane.through for lane in self._lanes.values())

    @property
    def dials_us(self) -> bool:
        """Whether the peer has opened its own stream by dialing this node directly."""
        theirs = self._lanes.get(1 - self._own)
        return theirs is not None and not theirs.through and not theirs.opened_here

    @property
    def way(self) -> str:
        """The route to the peer, or the reason why there is none. The route strings are part of the status API."""
        if not self._lanes:
            return self.problem or "not reached yet"
        through = sorted({lane.through for lane in self._lanes.values()})
        if all(through):
            return f"through {' and '.join(through)}"
        return "it dials us" if self.problem else "direct"

    @property
    def runs_twice(self) -> bool:
        """Whether two processes use the peer's identity."""
        return self._twins.run_twice(self._now())

    @property
    def hears_twins(self) -> bool:
        """Whether the peer recently reported that two processes use this node's identity."""
        return self._loop.time() < self._called_twin_at + WITHIN_S

    def send(self, kind: FrameKind, content: bytes) -> None:
        """Send on both streams, so that a lost packet delays only one copy. Raft tolerates duplicates."""
        for lane in self._lanes.values():
            lane.send(kind, content)

    def call(self, content: bytes) -> None:
        """Ask the peer to dial this node. Uses only one stream, because a ticket is single-use."""
        self.lanes[0].send(FrameKind.CALL, content)

    # --- stream lifecycle --------------------------------------------------------------------------------------------

    def accept(self, through: NodeName = "") -> ConsensusStream | None:
        """Return the local end of an inbound stream, or None while the peer is banned for flooding."""
        if self._allowance.refused_s(self._now()):
            return None
        if len(self._ungreeted) == _UNGREETED:
            self._ungreeted[0].end()
        lane = ConsensusStream(self, through=through)
        self._ungreeted.append(lane)
        return lane

    def cut(self, serials: frozenset[int] | None = None) -> None:
        """Abort the streams on which the peer presented one of these certificates, or all streams if None."""
        for lane in [*self._lanes.values(), *self._ungreeted]:
            if serials is None or lane.serial in serials:
                lane.end()

    def renew(self) -> None:
        """Reopen the streams that this node dialed, because one of the two certificates may have become invalid."""
        self._proven_since = self._loop.time()
        self._news.set()

    async def close(self) -> None:
        """Close all streams permanently."""
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self.cut()

    def lost(self, lane: ConsensusStream, reason: BaseException | None) -> None:
        """Handle the close of a stream (``StreamOwner``)."""
        if lane in self._ungreeted:
            self._ungreeted.remove(lane)
        if isinstance(reason, RemoteError):
            self._owner.at_fault(self.peer, reason.reason)
        if lane.slot is not None and self._lanes.get(lane.slot) is lane:
            del self._lanes[lane.slot]
            self._vacant_since[lane.slot] = self._loop.time()
            if self._loop.time() >= lane.made_at + SETTLED_S:
                self._pause_s, self._again_at = AGAIN_AFTER_S[0], -math.inf
            if not self._lanes:
                self._owner.parted(self.peer)
        self._news.set()

    # --- frames ------------------------------------------------------------------------------------------------------

    def heard(self, lane: ConsensusStream, kind: int, content: bytes) -> None:
        """Dispatch a received frame (``StreamOwner``)."""
        if not lane.greeting.done():
            if kind != FrameKind.HELLO:
                raise RemoteError("opened a consensus stream without a valid HELLO frame")
            self._greeted(lane, read_hello(content))
        elif kind == FrameKind.CONSENSUS:
            self._owner.heard(self.peer, content)
        elif kind == FrameKind.CALL:
            self._owner.called(self.peer, content)
        elif kind == FrameKind.ALIVE:
            self.dialled_by = read_names(content)
        elif kind == FrameKind.TWICE:
            self._called_twin_at = self._loop.time()

    def pace(self, size: int, frames: int) -> float:
        """Charge received data to the peer's quota (``StreamOwner``)."""
        now = self._now()
        wait_s = self._allowance.spend_received(size, now, messages=frames)
        if self._allowance.refused_s(now):
            raise RemoteError(f"is flooding this node with consensus messages; rejecting it for {REFUSED_S:g} s")
        return wait_s

    def hello(self, slot: int) -> bytes:
        """Return the payload of a ``HELLO`` frame (``StreamOwner``)."""
        return msgspec.msgpack.encode(Hello(PROTOCOL, self._owner.start, slot, self._owner.cluster))

    def alive(self) -> bytes:
        """Return the payload of a ``KEEPALIVE`` frame (``StreamOwner``)."""
        return msgspec.msgpack.encode(sorted(self._owner.dialled_by()))

    def _greeted(self, lane: ConsensusStream, hello: Hello) -> None:
        if lane.opened_here:
            if hello.slot != lane.slot:
                raise RemoteError("replied with a HELLO frame for the wrong stream")
        else:
            self._ungreeted.remove(lane)
            lane.slot = hello.slot
            lane.send(FrameKind.HELLO, self.hello(hello.slot))
        if hello.cluster != self._owner.cluster:
            raise RemoteError(f"has the cluster name {hello.cluster}, but this cluster is {self._owner.cluster}")
        lane.greeting.set_result(None)
        self.protocol = hello.protocol
        if self._twins.heard(hello.start, self._now()):
            self._dial_at = -math.inf  # the peer has restarted, so dialing it may work now
        if self.runs_twice:
            lane.send(FrameKind.TWICE)
        is_first, former = not self._lanes, self._lanes.get(hello.slot)
        self._lanes[hello.slot] = lane
        if former is not None:
            former.end()
        lane.send(FrameKind.ALIVE, self.alive())
        self._news.set()
        if is_first:
            self._owner.met(self.peer)

    # --- dialing -----------------------------------------------------------------------------------------------------

    async def _keep(self) -> None:
        """Open missing streams and replace old ones as they become due."""
        while True:
            due, slot = min((self._due(slot), slot) for slot in (0, 1))
            if due > self._loop.time():
                self._news.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(None if due == math.inf else due):
                        await self._news.wait()
                continue
            await self._open(slot)
            self._again_at = self._loop.time() + self._pause_s
            self._pause_s = min(2 * self._pause_s, AGAIN_AFTER_S[1])

    def _due(self, slot: int) -> float:
        """Return the time at which this node should open the stream in ``slot``."""
        lane, is_own = self._lanes.get(slot), slot == self._own
        if lane is None:
            due = self._vacant_since[slot] + (0.0 if is_own else GIVE_WAY_S)
            if self.problem and (not is_own or self.is_direct):
                due = max(due, self._dial_at)
        elif lane.through:
            due = self._dial_at
        elif lane.opened_here:
            due = lane.made_at + RENEWED_EVERY_S if lane.made_at >= self._proven_since else -math.inf
        else:  # opened by the peer; periodically check whether it can be dialed too
            due = self._dial_at if is_own and self.problem else math.inf
        return max(due, self._again_at)

    async def _open(self, slot: int) -> None:
        if not self.problem or self._loop.time() >= self._dial_at:
            self.problem = await self._try(ConsensusStream(self, slot=slot), self._owner.dial)
            # If there is no stream at all, retry after the normal backoff.
            self._dial_at = self._loop.time() + (CLOSED_FOR_S if self._lanes else 0.0)
        if not self.problem or slot != self._own or self.is_direct:
            return
        thirds, lane = self._owner.relays_to(self.peer), self._lanes.get(slot)
        # Route the two streams through different relays if possible, so that either relay may fail.
        for third in (thirds[slot:] + thirds[:slot])[:_THIRDS]:
            if lane is not None and lane.through == third:
                return
            if not await self._try(ConsensusStream(self, slot=slot, through=third), self._owner.detour):
                return

    async def _try(self, lane: ConsensusStream, opens: Callable[[NodeName, ConsensusStream], Awaitable[None]]) -> str:
        """Open a stream. Return the reason for a failure, or an empty string on success."""
        error: BaseException | None
        try:
            async with asyncio.timeout(GREETED_WITHIN_S):
                await opens(self.peer, lane)
                # In TLS 1.3, the client learns only after the handshake that its certificate was rejected.
                error = await lane.greeting
                is_refused = isinstance(error, ssl.SSLError | ConnectionResetError)
        except OSError as problem:  # includes TimeoutError
            error, is_refused = problem, isinstance(problem, ssl.SSLCertVerificationError)
            lane.end(problem)
        if is_refused and not lane.through:
            self.cut()  # open streams must not mask the fact that new connections are impossible
        return "" if error is None else self._owner.explain(self.peer, error)
