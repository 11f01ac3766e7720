"""Fake signing keys for simulations: signatures are bound to the node's name, and cheap to verify."""

import hashlib
from collections.abc import Container

from appliance.common.ids import NodeName

SIGNATURE_BYTES = 72
"""Bytes of the longest ECDSA signature on P-256, in DER."""


class VirtualKeys:
    """One node's keys, able to verify all nodes. Implements ``appliance.cluster.raft.quorum_certificates.SigningKeys``.

    Args:
        missing: the node's keys that it does not have. The set may change.
    """

    generation = 0

    def __init__(self, node: NodeName, missing: Container[bytes] = ()) -> None:
        self._node = node
        self._missing = missing

    def can_sign(self, key: bytes) -> bool:
        return key not in self._missing

    def sign(self, content: bytes, key: bytes = b"") -> bytes:
        assert self.can_sign(key), f"{self._node} signs with a key that it does not have"
        return _signature(self._node, key + content)

    def verify(self, node: NodeName, content: bytes, signature: bytes, key: bytes = b"") -> bool:
        return signature == _signature(node, key + content)


def _signature(node: NodeName, content: bytes) -> bytes:
    return hashlib.blake2b(content, key=node.encode()).digest().ljust(SIGNATURE_BYTES, b"\0")
