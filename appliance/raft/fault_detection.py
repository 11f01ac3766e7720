"""Detection of equivocation and amnesia faults.

A node equivocates if it signs two conflicting votes. It has an amnesia fault if it has lost durable state, because its
directory was erased or restored from an old copy. Such a node may sign a conflicting history.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass

from appliance.common.ids import NodeName
from appliance.raft.messages import NOTHING, End, Index, Ping, QuorumCertificate, Vote
from appliance.raft.quorum_certificates import Voters

REMEMBERED = 100
"""The number of recent QCs to keep. Where two histories fork, each side has a QC for the same slot."""


@dataclass(frozen=True, slots=True)
class Equivocation:
    """Two conflicting QCs, and the nodes that signed both. Too many nodes are Byzantine, or an old log was restored."""

    first: QuorumCertificate
    second: QuorumCertificate
    nodes: Set[NodeName]


class EquivocationDetector:
    """Compares each incoming QC with the recent verified ones.

    A correct node votes for one candidate per term, and signs one hash per term and index.

    Attributes:
        detected: the equivocations since this node started.
    """

    def __init__(self, voters: Voters) -> None:
        self._voters = voters
        self._known: OrderedDict[tuple[int, ...], QuorumCertificate] = OrderedDict()
        self.found: list[Equivocation] = []

    def look(self, proof: QuorumCertificate) -> None:
        """Compare a QC with the recorded one for the same slot. Verify its signatures only if they conflict."""
        place = _place(proof.claim)
        known = None if place is None else self._known.get(place)
        if place is None or known is None or _said(known.claim) == _said(proof.claim):
            return
        if len(self.found) < REMEMBERED and (valid := self._voters.check(proof)) is not None:
            del self._known[place]  # report each slot once
            self.found.append(Equivocation(known, valid, known.signatures.keys() & valid.signatures.keys()))

    def remember(self, valid: QuorumCertificate) -> None:
        """Record a verified QC."""
        place = _place(valid.claim)
        if place is not None:
            self._known.setdefault(place, valid)
            if len(self._known) > REMEMBERED:
                self._known.popitem(last=False)


def _place(claim: Vote) -> tuple[int, ...] | None:
    """Return the slot in which a correct node signs only one value; None for a pre-vote, where it may sign several."""
    match claim.kind:
        case "vote":
            return (claim.term,)
        case "held" | "sure":
            return claim.mark.end
    return None


def _said(claim: Vote) -> object:
    return claim.node if claim.kind == "vote" else claim.mark.chain


@dataclass(frozen=True, slots=True)
class LostEntries:
    """An amnesia fault: a node's prepared point fell from ``previous_index`` to ``current_index``."""

    node: NodeName
    held: Index
    end: Index


class AmnesiaDetector:
    """Tracks each member's highest prepared point, from the commit QCs that it signed and from its own reports."""

    def __init__(self, signed: Mapping[NodeName, End]) -> None:
        self.signed = dict(signed)
        self._starts: dict[NodeName, bytes] = {}
        self._doubted: dict[NodeName, tuple[End, End]] = {}

    def learn(self, proof: QuorumCertificate) -> None:
        """Record the signers of a commit QC."""
        if proof.claim.kind == "sure":
            self._remember(proof.signatures, proof.claim.mark.end)

    def _remember(self, nodes: Iterable[NodeName], end: End) -> None:
        # Copy on write: the dictionary in a ``HardState`` that is being persisted must not change.
        self.signed = {**self.signed, **{node: end for node in nodes if self.is_sound(node, end)}}

    def is_sound(self, node: NodeName, proven: End) -> bool:
        """Return whether a node that reports this prepared point can still have everything that it signed."""
        return proven >= self.signed.get(node, NOTHING)

    def hear(self, node: NodeName, sign: Ping) -> None:
        """Handle a ping. After a restart, a node must report at least the highest point recorded for it."""
        if not self.is_sound(node, sign.proven) and sign.start != self._starts.get(node):
            self._doubted[node] = self.signed[node], sign.proven
        self._starts[node] = sign.start
        self.note(node, sign.proven)

    def note(self, node: NodeName, proven: End) -> None:
        """Record the prepared point that a node reports, and clear its fault if it has caught up."""
        if node in self._doubted and proven >= self._doubted[node][0]:
            del self._doubted[node]
        self._remember([node], proven)

    @property
    def losses(self) -> list[LostEntries]:
        """The nodes that have lost log entries and have not caught up again."""
        return [LostEntries(node, held[1], end[1]) for node, (held, end) in sorted(self._doubted.items())]

    def keep_only(self, members: Collection[NodeName]) -> None:
        """Forget removed nodes, because a node that is added again starts with an empty log."""
        self.signed = {node: end for node, end in self.signed.items() if node in members}
        self._doubted = {node: ends for node, ends in self._doubted.items() if node in members}
