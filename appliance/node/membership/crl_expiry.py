"""Warns of a CRL that is about to expire."""

from datetime import datetime, timedelta

from cryptography import x509

from appliance.cluster.pki.anchors import parse_authorities
from appliance.cluster.pki.trust_store import RevocationList, TrustStore
from appliance.common.ids import NodeName

WARNING_PERIOD = timedelta(days=30)
WARNING_FRACTION = 0.25
"""For a short-lived CRL, the warning begins when this part of its lifetime is left."""


def find_crl_expiry(trust: TrustStore, node: NodeName, now: datetime) -> str:
    """Return a warning with its remedy, to follow the words "the revocation list", or an empty string.

    Only its owner can renew an anchor's CRL, so no other member is warned. A CRL that lasts as long as its CA is
    covered by the warning of the CA's expiry.
    """
    for ca, crl in zip(trust.authorities, trust.crls, strict=True):
        if expiry := _describe_expiry(ca, crl, now):
            return (
                f"of the shared CA {expiry}, and after that the nodes reject each other; "
                "have the CA issue a new one, and put it into ca.pem on every node"
            )
    for ca in parse_authorities(trust.anchors[node]) if node in trust.anchors else ():
        if ca in trust.anchor_crls and (expiry := _describe_expiry(ca, trust.anchor_crls[ca], now)):
            return (
                f"of this member's CA {expiry}, but stays in effect; "
                "to pass on later revocations, put the CA's current one into pki/member/ca.pem"
            )
    return ""


def _describe_expiry(ca: x509.Certificate, crl: RevocationList, now: datetime) -> str:
    if (end := crl.next_update) is None or end >= ca.not_valid_after_utc:
        return ""
    lifetime = end - x509.load_der_x509_crl(crl.der).last_update_utc
    if now < end - min(WARNING_PERIOD, lifetime * WARNING_FRACTION):
        return ""
    return f"{'expires' if now < end else 'expired'} on {end:%Y-%m-%d %H:%M} UTC"
