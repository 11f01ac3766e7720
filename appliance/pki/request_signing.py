"""Operators' demands are signed by their own node, so that no leader can make one up for another site."""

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
    """Return a demand with this node's signature."""
    content = msgspec.msgpack.encode(demand)
    return SignedRequest(0.0, content, identity.certificate_der, identity.sign_raw(_content(cluster, content)))


def check(demanded: SignedRequest, trust: TrustStore, cluster: str) -> SiteRequest:
    """Return what a site wants. Raises RemoteError unless that site has signed it.

    Neither expiry nor revocation counts here, so that all nodes admit the same entries to their logs.
    """
    demand = read_demand(demanded)
    try:
        certificate = x509.load_der_x509_certificate(demanded.certificate)
    except MALFORMED:
        raise RemoteError("a demand whose certificate can't be read") from None
    if node_name_of(certificate) != demand.by or trust.issuer_of(certificate) is None:
        raise RemoteError("a demand with another node's certificate")
    if not has_signed(certificate, demanded.signature, _content(cluster, demanded.content)):
        raise RemoteError("a demand that its site has not signed")
    return demand


def is_current(demanded: SignedRequest, trust: TrustStore, now: datetime) -> bool:
    """Tell whether the certificate of a request that has passed ``check`` is neither revoked nor expired."""
    certificate = x509.load_der_x509_certificate(demanded.certificate)
    return certificate.serial_number not in trust.revoked and now <= certificate.not_valid_after_utc


def _content(cluster: str, content: bytes) -> bytes:
    return _LABEL + cluster.encode() + b"\x00" + content
