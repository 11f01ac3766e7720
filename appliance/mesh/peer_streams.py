"""The two lanes to one peer. The side that can opens them, and opens them again when they end."""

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

# Finds out whether a member runs twice: somebody copied its folder to another machine. Pure: time is an argument.
#
# Each start of a node has a random number, which is never shown again after the next start. Two processes with the same
# key replace each other's connections, so their numbers take turns.


WITHIN_S = 60.0
RETURNS = 3
"""How many returns to an earlier number within that time show that a member runs twice."""
_REMEMBERED = 8


class DuplicateNodeDetector:
    """Whether one member runs twice."""

    def __init__(self) -> None:
        self._starts: deque[bytes] = deque(maxlen=_REMEMBERED)
        self._latest = b""
        self._returns: deque[Monotonic] = deque(maxlen=RETURNS)

    def heard(self, start: bytes, now: Monotonic) -> bool:
        """The member has met this node; tell whether it has started since, as far as is remembered."""
        is_new = start not in self._starts
        if is_new:
            self._starts.append(start)
        elif start != self._latest:
            self._returns.append(now)
        self._latest = start
        return is_new

    def run_twice(self, now: Monotonic) -> bool:
        """Tell whether two processes have met this node lately."""
        return len(self._returns) == RETURNS and now - self._returns[0] < WITHIN_S


GIVE_WAY_S = 1.0
"""Each side opens one lane. If the peer has not opened its own for so long, it can't, and this node opens both."""
AGAIN_AFTER_S = 0.1, 1.0
"""The first pause between two attempts, and the longest."""
CLOSED_FOR_S = 30.0
"""A peer that takes no connection from here, and is reached otherwise, is dialled again after this time."""
RENEWED_EVERY_S = 3600.0
"""A lane of this age is replaced: a new one shows that both certificates still count."""
SETTLED_S = 5.0
"""A lane that ends earlier is not opened again at once."""
_UNGREETED = 4
_THIRDS = 2
"""How many third members are tried at a time."""

LIMITS = Limits(messages_per_s=500.0, messages_at_once=10_000.0, bytes_per_s=8.0 * 2**20, bytes_at_once=64.0 * 2**20)
"""For both lanes together. A leader sends some 20 frames a second, and more only to a follower that catches up."""


class Owner(Protocol):
    """What a pair asks of its node, and tells it."""

    @property
    def start(self) -> bytes:
        """This start of the node (``Hello``)."""

    @property
    def cluster(self) -> str:
        """The cluster's name, as this node has it."""

    def dialled_by(self) -> frozenset[NodeName]:
        """Return the peers that dial this node."""

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that can pass bytes on to a peer, in an order that differs by pair."""

    async def dial(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a lane. Raises OSError."""

    async def detour(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a lane through a third member. Raises OSError."""

    def explain(self, peer: NodeName, error: BaseException) -> str:
        """Say in words why a peer was not reached."""

    def met(self, peer: NodeName) -> None:
        """There is a lane to a peer again."""

    def parted(self, peer: NodeName) -> None:
        """The last lane to a peer has ended."""

    def heard(self, peer: NodeName, content: bytes) -> None:
        """A peer has sent this to consensus."""

    def called(self, peer: NodeName, content: bytes) -> None:
        """A peer asks to be dialled. Raises RemoteError."""

    def at_fault(self, peer: NodeName, reason: str) -> None:
        """A peer broke the protocol."""


class PeerStreams:
    """This node's side of a pair.

    Attributes:
        problem: why the peer could not be dialled last; empty if it could, or nobody tried.
        protocol: the peer's protocol number; None before the first meeting.
        dialled_by: the members that dial the peer, as it says.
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
        self._task = self._loop.create_task(self._keep(), name=f"lanes to {peer}")

    def _now(self) -> Monotonic:
        return Monotonic(self._loop.time())

    # --- what can be asked -------------------------------------------------------------------------------------------

    @property
    def lanes(self) -> list[ConsensusStream]:
        """The lanes that there are; a direct one first."""
        return sorted(self._lanes.values(), key=lambda lane: bool(lane.through))

    @property
    def is_direct(self) -> bool:
        """Whether there is a lane that no third member passes on."""
        return any(not lane.through for lane in self._lanes.values())

    @property
    def dials_us(self) -> bool:
        """Whether the peer has dialled this node for the lane that the peer has to open."""
        theirs = self._lanes.get(1 - self._own)
        return theirs is not None and not theirs.through and not theirs.opened_here

    @property
    def way(self) -> str:
        """How the peer is reached, or why it is not."""
        if not self._lanes:
            return self.problem or "not reached yet"
        through = sorted({lane.through for lane in self._lanes.values()})
        if all(through):
            return f"through {' and '.join(through)}"
        return "it dials us" if self.problem else "direct"

    @property
    def runs_twice(self) -> bool:
        """Whether two processes say that they are the peer."""
        return self._twins.run_twice(self._now())

    @property
    def hears_twins(self) -> bool:
        """Whether the peer hears this node from two processes."""
        return self._loop.time() < self._called_twin_at + WITHIN_S

    def send(self, kind: FrameKind, content: bytes) -> None:
        """Send on both lanes, as a lost packet holds up only one of them. Raft can take repetitions."""
        for lane in self._lanes.values():
            lane.send(kind, content)

    def call(self, content: bytes) -> None:
        """Ask the peer to dial this node; on one lane, as a ticket is valid once."""
        self.lanes[0].send(FrameKind.CALL, content)

    # --- lanes come and go -------------------------------------------------------------------------------------------

    def accept(self, through: NodeName = "") -> ConsensusStream | None:
        """Return this side of a lane that the peer opens; None if it is refused for a while."""
        if self._allowance.refused_s(self._now()):
            return None
        if len(self._ungreeted) == _UNGREETED:
            self._ungreeted[0].end()
        lane = ConsensusStream(self, through=through)
        self._ungreeted.append(lane)
        return lane

    def cut(self, serials: frozenset[int] | None = None) -> None:
        """End the lanes on which the peer showed one of these certificates; None: all lanes."""
        for lane in [*self._lanes.values(), *self._ungreeted]:
            if serials is None or lane.serial in serials:
                lane.end()

    def renew(self) -> None:
        """Open the lanes anew that this node has opened: one of the two certificates may not count any more."""
        self._proven_since = self._loop.time()
        self._news.set()

    async def close(self) -> None:
        """End all lanes, for good."""
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self.cut()

    def lost(self, lane: ConsensusStream, reason: BaseException | None) -> None:
        """A lane has ended (``LaneKeeper``)."""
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
        """A frame came (``LaneKeeper``)."""
        if not lane.greeting.done():
            if kind != FrameKind.HELLO:
                raise RemoteError("begins a connection for consensus with something else than its protocol")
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
        """Count what came (``LaneKeeper``)."""
        now = self._now()
        wait_s = self._allowance.spend_received(size, now, messages=frames)
        if self._allowance.refused_s(now):
            raise RemoteError(f"floods this node with messages for consensus: it is refused for {REFUSED_S:g} s")
        return wait_s

    def hello(self, slot: int) -> bytes:
        """Return what a ``HELLO`` says (``LaneKeeper``)."""
        return msgspec.msgpack.encode(Hello(PROTOCOL, self._owner.start, slot, self._owner.cluster))

    def alive(self) -> bytes:
        """Return what an ``ALIVE`` says (``LaneKeeper``)."""
        return msgspec.msgpack.encode(sorted(self._owner.dialled_by()))

    def _greeted(self, lane: ConsensusStream, hello: Hello) -> None:
        if lane.opened_here:
            if hello.slot != lane.slot:
                raise RemoteError("answers for another connection than the one that it was asked for")
        else:
            self._ungreeted.remove(lane)
            lane.slot = hello.slot
            lane.send(FrameKind.HELLO, self.hello(hello.slot))
        if hello.cluster != self._owner.cluster:
            raise RemoteError(f"takes the cluster's name for {hello.cluster}, and it is {self._owner.cluster}")
        lane.greeting.set_result(None)
        self.protocol = hello.protocol
        if self._twins.heard(hello.start, self._now()):
            self._dial_at = -math.inf  # it has just started: perhaps it can be dialled now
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

    # --- who opens them ----------------------------------------------------------------------------------------------

    async def _keep(self) -> None:
        """Open missing lanes, and replace old ones, as soon as it is this node's turn."""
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
        """Return when this node is to open a lane."""
        lane, is_own = self._lanes.get(slot), slot == self._own
        if lane is None:
            due = self._vacant_since[slot] + (0.0 if is_own else GIVE_WAY_S)
            if self.problem and (not is_own or self.is_direct):
                due = max(due, self._dial_at)
        elif lane.through:
            due = self._dial_at
        elif lane.opened_here:
            due = lane.made_at + RENEWED_EVERY_S if lane.made_at >= self._proven_since else -math.inf
        else:  # the peer has opened it; look now and then whether it can be dialled too
            due = self._dial_at if is_own and self.problem else math.inf
        return max(due, self._again_at)

    async def _open(self, slot: int) -> None:
        if not self.problem or self._loop.time() >= self._dial_at:
            self.problem = await self._try(ConsensusStream(self, slot=slot), self._owner.dial)
            # Without any lane, the next attempt comes after the usual pause.
            self._dial_at = self._loop.time() + (CLOSED_FOR_S if self._lanes else 0.0)
        if not self.problem or slot != self._own or self.is_direct:
            return
        thirds, lane = self._owner.relays_to(self.peer), self._lanes.get(slot)
        # Each of the two lanes goes through another member, if there are two, so that either may fail.
        for third in (thirds[slot:] + thirds[:slot])[:_THIRDS]:
            if lane is not None and lane.through == third:
                return
            if not await self._try(ConsensusStream(self, slot=slot, through=third), self._owner.detour):
                return

    async def _try(self, lane: ConsensusStream, opens: Callable[[NodeName, ConsensusStream], Awaitable[None]]) -> str:
        """Open a lane; return why the peer was not reached, or an empty string."""
        error: BaseException | None
        try:
            async with asyncio.timeout(GREETED_WITHIN_S):
                await opens(self.peer, lane)
                # In TLS 1.3, a peer refuses this node's certificate only after the handshake.
                error = await lane.greeting
                is_refused = isinstance(error, ssl.SSLError | ConnectionResetError)
        except OSError as problem:  # TimeoutError is one
            error, is_refused = problem, isinstance(problem, ssl.SSLCertVerificationError)
            lane.end(problem)
        if is_refused and not lane.through:
            self.cut()  # what is still open must not hide that new connections are impossible
        return "" if error is None else self._owner.explain(self.peer, error)
