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
    """Return the warning, if one is due.

    Only its owner can renew an anchor's CRL, so no other member is warned. A CRL that lasts as long as its CA is
    covered by the warning of the CA's expiry.
    """
    for ca, crl in zip(trust.authorities, trust.crls, strict=True):
        if expiry := _describe_expiry(ca, crl, now):
            return Fault(SHARED_CRL_EXPIRES, expires=expiry)
    for ca in parse_authorities(trust.anchors[node]) if node in trust.anchors else ():
        if ca in trust.anchor_crls and (expiry := _describe_expiry(ca, trust.anchor_crls[ca], now)):
            return Fault(OWN_CRL_EXPIRES, expires=expiry)
    return None


def _describe_expiry(ca: x509.Certificate, crl: RevocationList, now: datetime) -> str:
    if (end := crl.next_update) is None or end >= ca.not_valid_after_utc:
        return ""
    lifetime = end - x509.load_der_x509_crl(crl.der).last_update_utc
    if now < end - timedelta(days=warning_days(lifetime / timedelta(days=1))):
        return ""
    return f"{'expires' if now < end else 'expired'} on {end:%Y-%m-%d %H:%M} UTC"
