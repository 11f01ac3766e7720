"""The interfaces that consensus depends on: the replicated state machine and the transport."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from appliance.cluster.raft.fault_detection import Equivocation
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.messages import Entry, Index
from appliance.cluster.raft.ready import CertifiedEntries, Role
from appliance.cluster.raft.validator_interface import Objection, Proposal
from appliance.common.ids import NodeName, Term
from appliance.protocol.settings import Member


class StateMachine(Protocol):
    """The application that committed entries are applied to. All methods run on the event loop, and must not block.

    An exception from any of them stops consensus on this node, as a disk failure does.
    """

    def on_role_change(self, role: Role, term: Term, leader: NodeName | None) -> None:
        """Handle a change of this node's role, term or known leader."""

    def on_committed(self, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries. They arrive in order, each once per process, and are replayed at startup.

        They include the entries that consensus appends itself: the first of each term (``TERM_START``), and membership
        changes (``members``).
        """

    def on_certified(self, certified: CertifiedEntries, voter_history: VoterHistory) -> None:
        """Record committed entries, their quorum certificate and the voter history, for offline audit.

        After a restart, some entries are delivered again.
        """

    def on_equivocation(self, equivocation: Equivocation) -> None:
        """Handle evidence that members have signed conflicting votes."""

    def on_members_change(self, members: Mapping[NodeName, Member]) -> None:
        """Handle the current members, at startup and on each change. They include this node unless it was removed."""

    def is_well_formed(self, data: bytes) -> bool:
        """Return whether an entry's data passes the stateless checks. The result must be the same on every node."""

    def validate(self, proposal: Proposal) -> Objection | None:
        """Return why this node must not sign the proposed entries, or None if it may.

        It is called again with each heartbeat, so an objection may be temporary.
        """

    def snapshot(self) -> bytes:
        """Return the serialized state after all entries applied so far."""

    def before_restore(self, state: bytes, index: Index) -> None:
        """Save what a verified snapshot lacks and must outlast a crash. The snapshot then replaces the log on disk."""

    def restore(self, state: bytes) -> None:
        """Replace the state with the result of ``snapshot``, from before a restart or from another node."""

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        """Request these nodes' latest snapshots, and pass the responses to the consensus driver."""


class Transport(Protocol):
    """Carries small messages between authenticated nodes. Messages may be lost, delayed or duplicated."""

    def attach(
        self,
        on_message: Callable[[NodeName, bytes], None],
        on_connected: Callable[[NodeName], None],
        on_disconnected: Callable[[NodeName], None],
    ) -> None:
        """Register callbacks, run on the event loop, for messages and for peers that connect or disconnect."""

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        """Set the peers to communicate with, replacing the previous ones."""

    def send(self, peer: NodeName, content: bytes) -> None:
        """Send a message to a peer, or drop it if it can't be sent."""
