"""Warns of a CRL that is about to expire."""

from datetime import datetime, timedelta

from cryptography import x509

from appliance.cluster.pki.anchors import parse_authorities
from appliance.cluster.pki.certificates import warning_days
from appliance.cluster.pki.trust_store import RevocationList, TrustStore
from appliance.common.fault_registry import Fault
from appliance.common.ids import NodeName
from appliance.common.problems.faults import OWN_CRL_EXPIRES, SHARED_CRL_EXPIRES


def find_crl_expiry(trust: TrustStore, node: NodeName, now: datetime) -> Fault | None:
    """Return a warning if the CRL of a shared CA, or of this node's own anchor, expires soon or has expired.

    Only its owner can renew an anchor's CRL, so no other member is warned. A CRL that lasts as long as its CA is
    covered by the warning of the CA's expiry.
    """
    for ca, crl in zip(trust.authorities, trust.crls, strict=True):
        if expiry := _describe_expiry(ca, crl, now):
            return Fault(SHARED_CRL_EXPIRES, expires=expiry)

    if node not in trust.anchors:
        return None
    for ca in parse_authorities(trust.anchors[node]):
        if ca not in trust.anchor_crls:
            continue
        if expiry := _describe_expiry(ca, trust.anchor_crls[ca], now):
            return Fault(OWN_CRL_EXPIRES, expires=expiry)
    return None


def _describe_expiry(ca: x509.Certificate, crl: RevocationList, now: datetime) -> str:
    """Return "expires on DATE" or "expired on DATE" for a CRL; "" if no warning is due."""
    end = crl.next_update
    if end is None or end >= ca.not_valid_after_utc:
        return ""

    issued_at = x509.load_der_x509_crl(crl.der).last_update_utc
    lifetime_days = (end - issued_at) / timedelta(days=1)
    warning_period = timedelta(days=warning_days(lifetime_days))
    if now < end - warning_period:
        return ""

    verb = "expires" if now < end else "expired"
    return f"{verb} on {end:%Y-%m-%d %H:%M} UTC"
