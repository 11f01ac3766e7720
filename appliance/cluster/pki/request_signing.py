"""Signs and verifies operator requests. Each node signs its own, so a leader can't forge a request for another site."""

from datetime import datetime

import msgspec
from cryptography import x509

from appliance.cluster.pki.anchors import find_chain
from appliance.cluster.pki.certificates import get_node_name, parse_peer_certificate, verify_signature
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import RemoteError
from appliance.protocol.members import Anchor
from appliance.protocol.operator_requests import SignedRequest, SiteRequest, UpdateMember, decode_site_request

_LABEL = b"p2pfl-node/demand/1\x00"


def sign_request(request: SiteRequest, identity: NodeIdentity, cluster: str) -> SignedRequest:
    """Sign a request with this node's key."""
    content = msgspec.msgpack.encode(request)
    return SignedRequest(
        at=0.0,  # the leader sets the time when it proposes the request
        content=content,
        certificate=identity.certificate_der,
        signature=identity.sign_raw(_signed_content(cluster, content)),
    )


def verify_request(signed: SignedRequest, trust: TrustStore | Anchor | None, cluster: str) -> SiteRequest:
    """Return the decoded request. Raises RemoteError unless it is signed by the site that it names.

    ``trust`` has the shared CA, or is that site's own anchor. With None, the certificate's issuer is not checked.
    Expiry and revocation are deliberately ignored, so that all nodes accept the same entries into their logs.
    """
    request = decode_site_request(signed)
    certificate = parse_peer_certificate(signed.certificate, "a request with a malformed certificate")

    if trust is None:
        is_certified = True
    elif isinstance(trust, TrustStore):
        names_requester = get_node_name(certificate) == request.by
        is_certified = names_requester and trust.find_issuer(certificate) is not None
    else:
        is_certified = bool(find_chain(trust, certificate))
    if not is_certified:
        raise RemoteError("a request with another node's certificate")

    if not verify_signature(certificate, signed.signature, _signed_content(cluster, signed.content)):
        raise RemoteError("a request with an invalid signature")
    return request


def has_current_certificate(signed: SignedRequest, trust: TrustStore, now: datetime) -> bool:
    """Return whether the certificate of a request that passed ``verify_request`` is neither revoked nor expired."""
    certificate = x509.load_der_x509_certificate(signed.certificate)
    change = decode_site_request(signed).change

    # A member's update may be signed with a certificate from the new intermediate CAs that the update introduces.
    updated_trust = trust
    if isinstance(change, UpdateMember) and change.record.anchor is not None:
        updated_trust = trust.with_intermediates(change.record.anchor.intermediates)

    if trust.is_revoked(certificate) or updated_trust.is_revoked(certificate):
        return False
    return now <= certificate.not_valid_after_utc


def _signed_content(cluster: str, content: bytes) -> bytes:
    return _LABEL + cluster.encode() + b"\x00" + content
