"""Merges the machine's copy of one of the node's records into the unpacked copy from a backup."""

import contextlib
from pathlib import Path

from cryptography import x509

from appliance.cluster.pki.trust_store import RevocationList, TrustStore, split_crls
from appliance.common.errors import OperatorError, StateError
from appliance.consent.code_origins import read_origins, write_origins
from appliance.node.api.reviews import read_reviews, write_reviews
from appliance.system.files import write_atomically


def merge_reviews(staged: Path, current: Path) -> None:
    reviews = {}
    for directory in (staged.parent, current.parent):
        with contextlib.suppress(OperatorError, StateError):  # the other copy replaces a damaged one
            reviews.update(read_reviews(directory))
    if reviews:
        write_reviews(staged.parent, reviews)


def merge_origins(staged: Path, current: Path) -> None:
    origins = {}
    for directory in (staged.parent, current.parent):
        with contextlib.suppress(StateError):  # the other copy replaces a damaged one
            for origin in read_origins(directory):
                origins[origin.study] = origin
    if origins:
        write_origins(staged.parent, list(origins.values()))


def merge_shared_trust(staged: Path, current: Path) -> None:
    """Keep each shared CA of either copy, with its newer CRL."""
    crls: dict[x509.Certificate, RevocationList] = {}
    for path in (staged, current):
        with contextlib.suppress(OperatorError):  # the other copy replaces a damaged one
            trust = TrustStore.read(path)
            for authority, crl in zip(trust.authorities, trust.crls, strict=True):
                if authority not in crls or crl.number > crls[authority].number:
                    crls[authority] = crl
    if crls:
        merged = TrustStore(authorities=tuple(crls), crls=tuple(crls.values()))
        write_atomically(staged, merged.pem)


def merge_anchor_crls(staged: Path, current: Path) -> None:
    """Keep the CRLs of both copies. The node verifies them, and uses the newest of each CA."""
    crls = split_crls(staged.read_bytes()) + split_crls(current.read_bytes())
    write_atomically(staged, b"\n".join(dict.fromkeys(crls)))
