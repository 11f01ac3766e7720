"""Signs and verifies the digest of a shard's sum, so that an owner can't send different sums without proof of it."""

from collections.abc import Callable

from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.leader_statements import StatementVerifier
from appliance.common.ids import Digest, NodeName
from appliance.protocol.secagg_messages import ShardDigest

_LABEL = b"p2pfl-node/shard/1\x00"


class ShardSigner:
    """Signs with this node's current key, and accepts the signatures of current members."""

    def __init__(self, identity: Callable[[], NodeIdentity], verifier: StatementVerifier) -> None:
        self._identity = identity
        self._verifier = verifier

    def sign(self, cohort_id: bytes, digest: Digest) -> ShardDigest:
        """Return this node's signed statement that its shard of the cohort's sum has this digest."""
        identity = self._identity()
        signature = identity.sign_raw(_signed_content(cohort_id, digest))
        return ShardDigest(digest=digest, certificate=identity.certificate_der, signature=signature)

    def verify(self, cohort_id: bytes, statement: ShardDigest) -> NodeName:
        """Return the signer. Raises RemoteError unless a member has signed the statement for this cohort."""
        content = _signed_content(cohort_id, statement.digest)
        return self._verifier.verify_signature(statement.certificate, statement.signature, content)


def _signed_content(cohort_id: bytes, digest: Digest) -> bytes:
    return _LABEL + cohort_id + digest.encode()
