"""What a node remembers of the others, so that it notices if one has forgotten what it signed.

A log goes back if somebody empties its folder, or restores an old copy of it. Such a node may sign for another history.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass

from appliance.common.ids import NodeName
from appliance.raft.messages import NOTHING, End, Index, Ping, QuorumCertificate, Vote
from appliance.raft.quorum_certificates import Voters

# Members that signed two things, where an honest one signs one: too many lie, or an old log was restored.


REMEMBERED = 100
"""Proofs that are kept, the newest: where two histories part, each side has one for the same place."""


@dataclass(frozen=True, slots=True)
class Equivocation:
    """Two proofs, and the members that signed both."""

    first: QuorumCertificate
    second: QuorumCertificate
    nodes: Set[NodeName]


class EquivocationDetector:
    """Compares each proof that comes with those that this node had before.

    An honest member votes for one node in a term, and holds one history at one place.

    Attributes:
        found: since the start of this node.
    """

    def __init__(self, voters: Voters) -> None:
        self._voters = voters
        self._known: OrderedDict[tuple[int, ...], QuorumCertificate] = OrderedDict()
        self.found: list[Equivocation] = []

    def look(self, proof: QuorumCertificate) -> None:
        """Compare a proof with a former one for the same place; check its signatures only if they differ."""
        place = _place(proof.claim)
        known = None if place is None else self._known.get(place)
        if place is None or known is None or _said(known.claim) == _said(proof.claim):
            return
        if len(self.found) < REMEMBERED and (valid := self._voters.check(proof)) is not None:
            del self._known[place]  # once is enough
            self.found.append(Equivocation(known, valid, known.signatures.keys() & valid.signatures.keys()))

    def remember(self, valid: QuorumCertificate) -> None:
        """Keep a proof whose signatures are all checked."""
        place = _place(valid.claim)
        if place is not None:
            self._known.setdefault(place, valid)
            if len(self._known) > REMEMBERED:
                self._known.popitem(last=False)


def _place(claim: Vote) -> tuple[int, ...] | None:
    """Return where an honest member says one thing only; None if it may say several, as in a trial."""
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
    """A log went back: it had led to entry ``held``, and is known to lead to entry ``end``."""

    node: NodeName
    held: Index
    end: Index


class AmnesiaDetector:
    """How far each member knew the log to be proven, by the proofs that it has signed, and by its signs of life."""

    def __init__(self, signed: Mapping[NodeName, End]) -> None:
        self.signed = dict(signed)
        self._starts: dict[NodeName, bytes] = {}
        self._doubted: dict[NodeName, tuple[End, End]] = {}

    def learn(self, proof: QuorumCertificate) -> None:
        """Remember who has signed."""
        if proof.claim.kind == "sure":
            self._remember(proof.signatures, proof.claim.mark.end)

    def _remember(self, nodes: Iterable[NodeName], end: End) -> None:
        # Another dictionary: what was handed out to be saved stays as it is.
        self.signed = {**self.signed, **{node: end for node in nodes if self.is_sound(node, end)}}

    def is_sound(self, node: NodeName, proven: End) -> bool:
        """Say whether a node that knows this mark to be proven can still know all that it ever signed."""
        return proven >= self.signed.get(node, NOTHING)

    def hear(self, node: NodeName, sign: Ping) -> None:
        """Take in a sign of life. What a node knows when it starts must be as much as it ever knew."""
        if not self.is_sound(node, sign.proven) and sign.start != self._starts.get(node):
            self._doubted[node] = self.signed[node], sign.proven
        self._starts[node] = sign.start
        self.note(node, sign.proven)

    def note(self, node: NodeName, proven: End) -> None:
        """A node knows this mark to be proven."""
        if node in self._doubted and proven >= self._doubted[node][0]:
            del self._doubted[node]
        self._remember([node], proven)

    @property
    def losses(self) -> list[LostEntries]:
        """Whose logs went back, and are not complete again."""
        return [LostEntries(node, held[1], end[1]) for node, (held, end) in sorted(self._doubted.items())]

    def keep_only(self, members: Collection[NodeName]) -> None:
        """Forget the nodes that were removed: one that is added again begins with an empty log."""
        self.signed = {node: end for node, end in self.signed.items() if node in members}
        self._doubted = {node: ends for node, ends in self._doubted.items() if node in members}
