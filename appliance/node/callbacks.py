"""Passes calls on to a conductor that is made later than its callers."""

from collections.abc import Mapping, Sequence

from appliance.mesh.label import MessageHeaders
from appliance.node.conductor import Dispatcher
from appliance.raft.contradictions import Equivocation
from appliance.raft.durable import VoterHistory
from appliance.raft.messages import Entry
from appliance.raft.proposal import Objection, Proposal
from appliance.raft.ready import Role
from appliance.raft.stretch import CertifiedEntries
from appliance.words.ids import NodeName, Term
from appliance.words.messages import MeshMessage
from appliance.words.settings import Member


class DispatcherProxy:
    """What mesh and consensus call: they are made before the conductor, which needs both."""

    def __init__(self) -> None:
        self.target: Dispatcher | None = None

    def on_message(self, peer: NodeName, message: MeshMessage) -> None:
        """Pass a message on; one that comes before the node is ready is lost, and will be sent again."""
        if self.target is not None:
            self.target.on_message(peer, message)

    def wants(self, peer: NodeName, label: MessageHeaders) -> str | None:
        """Pass on the mesh's question about a message that begins."""
        return "this node is not ready" if self.target is None else self.target.wants(peer, label)

    # Consensus calls nobody before its own task runs, and the conductor is there by then.

    def on_role(self, role: Role, term: Term, leader: NodeName | None) -> None:
        self._conductor.on_role(role, term, leader)

    def on_committed(self, entries: tuple[Entry, ...]) -> None:
        self._conductor.on_committed(entries)

    def on_shown(self, stretch: CertifiedEntries, roll: VoterHistory) -> None:
        self._conductor.on_shown(stretch, roll)

    def on_contradiction(self, found: Equivocation) -> None:
        self._conductor.on_contradiction(found)

    def on_members(self, members: Mapping[NodeName, Member]) -> None:
        self._conductor.on_members(members)

    def accepts(self, data: bytes) -> bool:
        return self._conductor.signing.accepts(data)

    def validate(self, proposal: Proposal) -> Objection | None:
        return self._conductor.signing.validate(proposal)

    def snapshot(self) -> bytes:
        return self._conductor.snapshot()

    def restore(self, state: bytes) -> None:
        self._conductor.restore(state)

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        self._conductor.fetch_snapshot(nodes)

    @property
    def _conductor(self) -> Dispatcher:
        assert self.target is not None  # noqa: S101 - see above
        return self.target
