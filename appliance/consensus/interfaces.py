"""The port through which consensus reaches the application that it serves."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from appliance.common.ids import NodeName, Term
from appliance.common.settings import Member
from appliance.raft.fault_detection import Equivocation
from appliance.raft.hard_state import VoterHistory
from appliance.raft.messages import Entry
from appliance.raft.proposal import Objection, Proposal
from appliance.raft.quorum_certificates import SigningKeys
from appliance.raft.ready import CertifiedEntries, Role


class StateMachine(Protocol):
    """What the committed entries are applied to. All of it is called on the event loop, and must not block it.

    An error that any of these raises ends consensus on this node, as a disk that fails does.
    """

    def on_role(self, role: Role, term: Term, leader: NodeName | None) -> None:
        """This node's role, its term, or the leader it knows has changed."""

    def on_committed(self, entries: tuple[Entry, ...]) -> None:
        """Entries are committed: in order, each once a process, at the start all that are known to be committed.

        Entries without meaning to the application (kinds ``leads`` and ``members``) are among them.
        """

    def on_shown(self, stretch: CertifiedEntries, roll: VoterHistory) -> None:
        """This can show auditors what was committed, and who may sign. After a start, some of it comes again."""

    def on_contradiction(self, found: Equivocation) -> None:
        """Members have signed what can't both be honest."""

    def on_members(self, members: Mapping[NodeName, Member]) -> None:
        """These are the members now. This node is one of them, unless it was removed. Called at the start too."""

    def accepts(self, data: bytes) -> bool:
        """Say whether a correct leader can have proposed this: every node answers the same."""

    def validate(self, proposal: Proposal) -> Objection | None:
        """Return why this node does not sign these entries; it is asked again with each heartbeat."""

    def snapshot(self) -> bytes:
        """Return all that the committed entries so far amount to."""

    def restore(self, state: bytes) -> None:
        """Replace everything by what ``snapshot`` returned: here before a restart, or on other nodes."""

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        """Ask nodes for their newest snapshots; what they answer goes to ``ConsensusDriver.install``."""


# The port through which consensus signs, and checks what others have signed.


class Signatures(SigningKeys, Protocol):
    """Signs as this node, and knows the others by their certificates."""

    unsure: bool
    """A signature could not be checked, perhaps because a certificate is missing here."""

    @property
    def certificates(self) -> list[bytes]:
        """All that are known (DER): what a peer is to be shown."""

    def learn(self, certificate: bytes) -> None:
        """Take in a certificate that somebody shows. Raises RemoteError if it is not a node's of this cluster."""


# The port through which consensus talks with its peers.


class Transport(Protocol):
    """Short messages between nodes that have proven their names. They may be lost, come late, and come twice."""

    def attach(
        self,
        heard: Callable[[NodeName, bytes], None],
        met: Callable[[NodeName], None],
        parted: Callable[[NodeName], None],
    ) -> None:
        """Have these called on the event loop: for what comes, and when a peer's connections begin and have ended."""

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        """Talk to these from now on, and to nobody else."""

    def send(self, peer: NodeName, content: bytes) -> None:
        """Send to a peer; what can't be sent is lost."""
