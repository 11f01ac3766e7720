"""Signs and verifies operator requests. Each node signs its own, so a leader can't forge a request for another site."""

from datetime import datetime

import msgspec
from cryptography import x509

from appliance.common.errors import RemoteError
from appliance.pki.certificates import MALFORMED, has_signed, node_name_of
from appliance.pki.identity import NodeIdentity
from appliance.pki.trust_store import TrustStore
from appliance.protocol.requests import SignedRequest, SiteRequest, read_demand

_LABEL = b"p2pfl-node/demand/1\x00"


def sign(demand: SiteRequest, identity: NodeIdentity, cluster: str) -> SignedRequest:
    """Sign a request with this node's key."""
    content = msgspec.msgpack.encode(demand)
    return SignedRequest(0.0, content, identity.certificate_der, identity.sign_raw(_content(cluster, content)))


def check(demanded: SignedRequest, trust: TrustStore, cluster: str) -> SiteRequest:
    """Return the decoded request. Raises RemoteError unless it is signed by the site that it names.

    Expiry and revocation are deliberately ignored, so that all nodes accept the same entries into their logs.
    """
    demand = read_demand(demanded)
    try:
        certificate = x509.load_der_x509_certificate(demanded.certificate)
    except MALFORMED:
        raise RemoteError("a request with a malformed certificate") from None
    if node_name_of(certificate) != demand.by or trust.issuer_of(certificate) is None:
        raise RemoteError("a request with another node's certificate")
    if not has_signed(certificate, demanded.signature, _content(cluster, demanded.content)):
        raise RemoteError("a request with an invalid signature")
    return demand


def is_current(demanded: SignedRequest, trust: TrustStore, now: datetime) -> bool:
    """Return whether the certificate of a request that passed ``verify_request`` is neither revoked nor expired."""
    certificate = x509.load_der_x509_certificate(demanded.certificate)
    return certificate.serial_number not in trust.revoked and now <= certificate.not_valid_after_utc


def _content(cluster: str, content: bytes) -> bytes:
    return _LABEL + cluster.encode() + b"\x00" + content
