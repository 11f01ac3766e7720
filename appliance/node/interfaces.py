"""The port through which a node uses consensus, and the choice of what stands behind it (``consensus.engine``)."""

from collections.abc import Callable, Collection, Mapping
from types import TracebackType
from typing import Protocol, Self, TypeVar

from appliance.common.ids import NodeName, Term
from appliance.common.settings import Member
from appliance.consensus.interfaces import Transport
from appliance.pki.identity import NodeIdentity
from appliance.protocol.messages import MeshMessage
from appliance.raft.membership import Membership
from appliance.raft.messages import Index

# What the parts of a node ask of its mesh, its two threads and its key maker, whoever provides them.


T = TypeVar("T")


class Mesh(Protocol):
    """Typed messages between nodes: best effort, in order for each peer. ``appliance.mesh.mesh`` explains each part."""

    level: int

    async def __aenter__(self) -> Self: ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
    def send(self, peer: NodeName, message: MeshMessage, undelivered: Callable[[], None] | None = None) -> None: ...
    def broadcast(self, message: MeshMessage, *, to: Collection[NodeName] | None = None) -> None: ...
    def set_members(self, members: Mapping[NodeName, Member]) -> None: ...
    def set_identity(self, identity: NodeIdentity, revoked: Collection[int]) -> None: ...
    @property
    def lanes(self) -> Transport: ...
    @property
    def ways(self) -> dict[NodeName, str]: ...
    @property
    def protocols(self) -> Mapping[NodeName, int]: ...
    @property
    def peers(self) -> Collection[NodeName]: ...
    @property
    def serials(self) -> dict[NodeName, int]: ...
    @property
    def unreachable(self) -> dict[NodeName, str]: ...
    @property
    def twins(self) -> Collection[NodeName]: ...
    @property
    def lost(self) -> dict[NodeName, int]: ...


class Worker(Protocol):
    """Does jobs one after another, off the event loop. ``appliance.node.executor`` explains each part."""

    @property
    def backlog(self) -> int: ...
    @property
    def is_alive(self) -> bool: ...
    @property
    def busy_s(self) -> float: ...
    def submit(
        self, work: Callable[[], T], done: Callable[[T], object], failed: Callable[[Exception], None]
    ) -> None: ...
    def tell(self, callback: Callable[[T], object], value: T) -> None: ...
    async def close(self, timeout_s: float) -> bool: ...


class ConsensusView(Protocol):
    """How consensus stands on this node: its term, who its members are, and how often each has led."""

    @property
    def term(self) -> Term: ...

    @property
    def commit_index(self) -> Index: ...

    @property
    def last_index(self) -> Index: ...

    @property
    def membership(self) -> Membership: ...

    @property
    def turns(self) -> dict[NodeName, int]: ...


class ConsensusEngine(Protocol):
    """What ``ConsensusDriver`` promises, as far as a node uses it; see there for orders, durability and errors."""

    async def __aenter__(self) -> object: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    async def wait(self) -> None: ...

    @property
    def ticks(self) -> int:
        """How often consensus has woken, which shows that it is not stuck."""

    async def propose(self, data: bytes) -> tuple[Index, Term] | None: ...

    async def resign(self) -> bool: ...

    async def add(self, node: NodeName, member: Member) -> None: ...

    async def remove(self, node: NodeName) -> None: ...

    async def guard(self) -> None: ...

    def snapshot(self) -> bytes | None:
        """Return the newest snapshot, for a follower that asks for it; None without one."""

    def install(self, sender: NodeName, content: bytes) -> None:
        """Take in a snapshot that was asked for. Raises RemoteError if it is not valid."""

    def live_peers(self) -> frozenset[NodeName]: ...

    @property
    def refused(self) -> Mapping[NodeName | None, int]:
        """How many messages of each peer were refused (None: of no member)."""

    @property
    def faults(self) -> Mapping[str, str]:
        """What is wrong with the logs of the cluster's nodes, by subject."""

    def forsake(self) -> None:
        """Stop protecting the leader, which seems to do nothing. If enough nodes do so, they elect another one."""

    def restore_lease(self) -> None:
        """Honour the leader's lease again, because the leader makes progress."""

    def introduce(self) -> None:
        """This node's certificate was renewed: show it to the others."""

    def status(self) -> ConsensusView: ...
