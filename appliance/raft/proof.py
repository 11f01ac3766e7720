"""What members sign, and what the signatures of a quorum prove. Nobody's word alone moves a node.

A quorum of the claims ``vote`` makes a leader. A quorum of ``held`` makes a mark *proven*: whoever leads next must have
it. A quorum of ``sure`` commits it (the two phases of PBFT, on Raft's log).
"""

from collections.abc import Collection
from typing import Protocol

import msgspec

from appliance.raft.messages import QuorumCertificate, Signature, Vote
from appliance.words.ids import NodeName

_encoder = msgspec.msgpack.Encoder()


class SigningKeys(Protocol):
    """This node's key, and everybody's certificate."""

    def sign(self, content: bytes) -> Signature:
        """Sign as this node."""

    def has_signed(self, node: NodeName, content: bytes, signature: Signature) -> bool:
        """Say whether a signature is that node's."""


def content_of(claim: Vote) -> bytes:
    """Return what is signed. The shell puts its label and the cluster's name before it."""
    return _encoder.encode(claim)


def checked(
    proof: QuorumCertificate, voters: Collection[NodeName], needed: int, keys: SigningKeys
) -> QuorumCertificate | None:
    """Return a proof with its valid signatures, or None if too few of these voters have signed."""
    found = {name: signature for name, signature in proof.signatures.items() if name in voters}
    if len(found) < needed:
        return None
    content = content_of(proof.claim)
    valid = {name: signature for name, signature in found.items() if keys.has_signed(name, content, signature)}
    return QuorumCertificate(proof.claim, valid) if len(valid) >= needed else None
