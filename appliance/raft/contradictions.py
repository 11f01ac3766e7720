"""Members that signed two things, where an honest one signs one: too many lie, or an old log was restored."""

from collections import OrderedDict
from collections.abc import Set
from dataclasses import dataclass

from appliance.raft.messages import QuorumCertificate, Vote
from appliance.raft.voters import Voters
from appliance.words.ids import NodeName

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
