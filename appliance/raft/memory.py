"""What a node remembers of the others, so that it notices if one has forgotten what it signed.

A log goes back if somebody empties its folder, or restores an old copy of it. Such a node may sign for another history.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from appliance.raft.messages import NOTHING, End, Index, Ping, QuorumCertificate
from appliance.words.ids import NodeName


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
