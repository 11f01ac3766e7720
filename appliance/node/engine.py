"""The port through which a node uses consensus, and the choice of what stands behind it (``consensus.engine``)."""

from collections.abc import Mapping
from types import TracebackType
from typing import Protocol

from appliance.raft.membership import Membership
from appliance.raft.messages import Index
from appliance.words.ids import NodeName, Term
from appliance.words.settings import Member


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
