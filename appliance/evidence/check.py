"""Verifies an evidence file from "p2pfl-node evidence" offline. Needs only Python 3.11 and the cryptography package.

The root of trust is the cluster file or, with a shared CA, its certificate plus --founders. Each disaster recovery
begins a new one: add its cluster file with --trust. Do not obtain these from the member that gave you the evidence.

Exit status 0 means that everything reported as verified chains back to that root.
Without a root of trust, 0 only means that the file is internally consistent: any single member can forge such a file.
"""

import argparse
import heapq
import json
import math
import re
import struct
import sys
from base64 import b64decode, b64encode
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import file_digest, sha256
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.hashes import SHA256

Json = dict[str, Any]
RECOVERY_TERM_STEP = 10**6
"""A disaster recovery advances the term to the next multiple of this."""
_MERGE_REMEDY = "ask other members for their files, and add them with --merge"
ABSENCE_TEXTS = {
    "down": "down",
    "stopped": "stopped by its operator",
    "unreachable": "its mesh port can't be reached",
    "disk": "its disk is full",
    "storage": "its disk can't be used",
    "trainer": "its trainer does not run",
    "task": "its task failed",
    "approval": "it has not approved the study",
    "privacy": "its privacy budget is spent",
    "hours": "outside its training hours",
    "late": "it did not finish in time",
    "repeated": "it was not in the first sum on this model",
    "refused": "it has refused the study",
}


class VerificationError(Exception):
    """The evidence is incomplete, differs from what was signed, or does not chain back to the root of trust."""


class UnanchoredError(VerificationError):
    """The given root of trust does not cover all of the evidence, which may still be consistent."""


def require(message: str, *, ok: object, error: type[VerificationError] = VerificationError) -> None:
    """Raise ``error`` with ``message`` unless ``ok`` is true."""
    if not ok:
        raise error(printable(message))


def printable(text: str) -> str:
    """Escape control characters, so that a name in the file can't inject a line into the output."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


class RootOfTrust(NamedTuple):
    """The facts that the auditor supplies and trusts, in addition to cluster files and CA certificates.

    Attributes:
        founders: with a shared CA, the cluster's initial voter set, and that after each disaster recovery.
        revoked: paths of the CRLs of the shared CA or of members' CAs.
        allow_majority: accept a simple majority as a quorum where the log says that Byzantine fault tolerance was off.
    """

    founders: Sequence[Collection[str]] = ()
    revoked: Sequence[Path] = ()
    allow_majority: bool = False


# --- formats ----------------------------------------------------------------------------------------------------------

_MSGPACK_CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}
_NUMBER_FORMATS = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))
_LENGTH_FORMATS = dict(zip([0xC4, 0xC5, 0xC6, *range(0xD9, 0xE0)], "BHIBHIHIHI", strict=True))


def unpack(content: bytes, offset: int = 0) -> tuple[Any, int]:
    """Decode the msgpack value at ``offset``. Return it and its end offset."""
    marker, offset = content[offset], offset + 1
    if marker < 0x80 or marker >= 0xE0 or marker in _MSGPACK_CONSTANTS:
        return _MSGPACK_CONSTANTS.get(marker, marker - 0x100 * (marker >= 0xE0)), offset
    fmt = _NUMBER_FORMATS.get(marker) or _LENGTH_FORMATS.get(marker)
    size = marker & (0x1F if marker >= 0xA0 else 0x0F)
    if fmt:
        (size,), offset = struct.unpack_from(">" + fmt, content, offset), offset + struct.calcsize(">" + fmt)
    if marker in _NUMBER_FORMATS:
        return size, offset
    if 0xA0 <= marker < 0xC7 or 0xD9 <= marker < 0xDC:
        text = content[offset : offset + size]
        return (text if 0xC4 <= marker < 0xC7 else text.decode()), offset + size
    is_map, items = marker < 0x90 or marker >= 0xDE, []
    for _ in range(size + size * is_map):
        item, offset = unpack(content, offset)
        items.append(item)
    return (dict(zip(items[::2], items[1::2], strict=True)) if is_map else items), offset


def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> Json:
    """Reject a JSON object with a duplicate key: a person could read one value while this script uses the other."""
    require("duplicate key in a JSON object", ok=len(dict(pairs)) == len(pairs))
    return dict(pairs)


class JsonReader:
    """Reads a JSON document one value at a time, because a year of evidence need not fit in memory."""

    _SPACE = re.compile(r"[ \t\r\n]*")
    _MAX_VALUE_CHARS = 2**28

    def __init__(self, stream: TextIO) -> None:
        self._stream, self._text, self._position = stream, "", 0
        self._decoder = json.JSONDecoder(object_pairs_hook=reject_duplicate_keys)

    def _read_more(self) -> bool:
        rest = self._text[self._position :]
        more = self._stream.read(max(2**18, len(rest))) if len(rest) < self._MAX_VALUE_CHARS else ""
        self._text, self._position = rest + more, 0
        return bool(more)

    def peek(self) -> str:
        """Return the next character that is not white space; an empty string at the end."""
        while True:
            if space := self._SPACE.match(self._text, self._position):
                self._position = space.end()
            if self._position < len(self._text) or not self._read_more():
                return self._text[self._position : self._position + 1]

    def expect(self, character: str) -> None:
        """Consume a punctuation character."""
        require("the evidence file is incomplete, or is not valid JSON", ok=self.peek() == character)
        self._position += 1

    def value(self) -> Any:
        """Consume and return the next value."""
        self.peek()
        while True:
            with suppress(json.JSONDecodeError):
                value, self._position = self._decoder.raw_decode(self._text, self._position)
                return value
            require("the evidence file is incomplete, or is not valid JSON", ok=self._read_more())

    def items(self, opening: str, closing: str) -> Iterator[None]:
        """Yield before each item of an array or object. The caller consumes the item."""
        self.expect(opening)
        if self.peek() != closing:
            yield
            while self.peek() != closing:
                self.expect(",")
                yield
        self.expect(closing)


def read_steps(path: Path, header: Json) -> Iterator[Json]:
    """Yield the steps of an evidence file, and put its other fields into ``header``."""
    with path.open("rb") as start:
        encoding = json.detect_encoding(start.read(4))
    with path.open(encoding=encoding) as stream:
        reader = JsonReader(stream)
        for _ in reader.items("{", "}"):
            key = reader.value()
            reader.expect(":")
            require("duplicate key in a JSON object", ok=key not in header)
            header[key] = None if key == "steps" else reader.value()
            if key == "steps":
                yield from (reader.value() for _ in reader.items("[", "]"))
        reader.expect("")


def read_header(path: Path) -> Json:
    """Return the fields of an evidence file, without the steps."""
    header: Json = {}
    try:
        for _ in read_steps(path, header):
            pass
    except UnicodeError:
        raise VerificationError(f"{path} is not an evidence file") from None
    require(
        f"{path}: unsupported file format", ok=header.get("format") == "p2pfl-node evidence 1" and "steps" in header
    )
    return header


def hash_fields(fields: Iterable[bytes]) -> bytes:
    """Return the SHA-256 hash of the fields' SHA-256 hashes."""
    return sha256(b"".join(sha256(field).digest() for field in fields)).digest()


def digest_of(content: bytes) -> str:
    """Return the digest by which the log names a study, a version or a result."""
    return "sha256:" + sha256(content).hexdigest()


def fingerprint(fields: Iterable[bytes]) -> str:
    """Return a fingerprint as p2pfl-node prints it."""
    return hash_fields(fields)[:20].hex(" ", 2)


def cluster_fingerprint(name: str, founders: dict[str, bytes], recovery: int) -> str:
    """Return the fingerprint of a cluster file, given the digest of each founder's record."""
    fields = (field for founder, digest in sorted(founders.items()) for field in (founder.encode(), digest))
    return fingerprint((name.encode(), *fields, *([str(recovery).encode()] if recovery else [])))


class Member(NamedTuple):
    """The record of a member that has its own trust anchor. ``authorities`` are its CAs (DER), the root first."""

    address: str
    consensus_key: bytes
    subject: str
    authorities: tuple[bytes, ...]
    accepts_shared_ca: bool

    @classmethod
    def parse(cls, raw: Json) -> "Member":
        """Parse a record from msgpack, or from JSON, where bytes are in Base64."""
        anchor = raw["anchor"]
        fields = raw["consensus_key"], anchor["root"], *anchor.get("intermediates", ())
        key, *authorities = (b64decode(each) if isinstance(each, str) else each for each in fields)
        return cls(raw["address"], key, anchor["subject"], tuple(authorities), raw.get("accepts_shared_ca", False))

    @property
    def digest(self) -> bytes:
        """A hash of the address, the consensus key and the anchor."""
        return hash_fields((self.address.encode(), self.consensus_key, self.subject.encode(), *self.authorities))

    def describe(self, name: str) -> str:
        """Return the name with the fingerprint of the member file."""
        return f"{name} ({fingerprint((name.encode(), self.digest))})"


class Membership:
    """The members from log index ``since`` on.

    Attributes:
        names: the voters.
        bft: whether Byzantine fault tolerance is on.
        records: those of the voters and learners; empty with a shared CA.
        key: the hash by which a vote names its eligible signers and their keys.
    """

    def __init__(self, since: int, raw: list[Any]) -> None:
        voters, learners, bft = raw
        everyone = learners | voters
        self.since, self.names, self.bft = since, sorted(voters), bool(bft)
        self.records = {n: Member.parse(r) for n, r in everyone.items() if isinstance(r, dict) and r.get("anchor")}
        is_valid = not self.records or (self.bft and self.records.keys() == everyone.keys())
        require(f"entry {since} is not a valid membership change", ok=is_valid)
        count = bytes([0x90 + len(voters)]) if len(voters) < 16 else b"\xdc" + struct.pack(">H", len(voters))
        names = (name.encode() for name in self.names)
        packed = b"".join((bytes([0xA0 + len(n)]) if len(n) < 32 else bytes([0xD9, len(n)])) + n for n in names)
        self.key = sha256(b"\x92" + count + packed + (b"\xc3" if bft else b"\xc2")).digest()
        for record in (self.records[name] for name in self.names if self.records):
            self.key = hash_fields((self.key, record.digest, bytes([record.accepts_shared_ca])))

    def changes_from(self, old: "Membership") -> list[str]:
        """Describe each difference in the voters. A valid change has exactly one."""
        changes = [f"{name} leaves" for name in old.names if name not in self.names]
        changes += [f"{name} joins" for name in self.names if name not in old.names]
        changes += ["BFT mode begins"] * (self.bft != old.bft)
        if self.records and not old.records:
            return [*changes, "the members move to their own trust anchors"]
        for name in (name for name in self.names if name in old.names and self.records):
            before, after = old.records[name], self.records[name]
            if (before.subject, before.authorities[0]) != (after.subject, after.authorities[0]):
                changes.append(f"{name} gets a new trust anchor")
            elif before != after:
                changes.append(f"{name} {'retires the shared CA' if before[:4] == after[:4] else 'updates its record'}")
        return changes


class Segment:
    """Consecutive log entries (some redacted to hashes) and the commit certificate of the last one.

    The constructor verifies the hash chain, but not the signatures.

    Attributes:
        disclosed: the index and decoded payload of each entry that is not redacted.
        voters_hash: the hash of the voter set that the commit certificate names as its eligible signers.
        recovery: the number of disaster recoveries before it, according to the signed term.
    """

    def __init__(self, raw: Json, *kinds: str) -> None:
        index, chain = raw["before"]["index"], bytes.fromhex(raw["before"]["chain"])
        self.raw, self.prev_index = raw, index
        self.disclosed: list[tuple[int, Any]] = []
        well_formed = len(chain) == 32
        for each in raw["entries"]:
            content = b64decode(each.get("entry", ""))
            digest = sha256(content).digest() if content else bytes.fromhex(each["hash"])
            index, chain = index + 1, sha256(chain + digest).digest()
            well_formed &= len(digest) == 32
            if content:
                entry_index, _, entry_kind, data, _ = unpack(content)[0]
                require(f"entry {index} is not of kind {kinds[0]}", ok=entry_kind in kinds)
                well_formed &= entry_index == index
                payload = unpack(data)[0]
                self.disclosed.append((index, Membership(index, payload) if entry_kind == "members" else payload))
        phase, self.voters_hash, (term, *signed), *_ = unpack(b64decode(raw["claim"]))[0]
        # "sure" is the wire name of the commit phase.
        is_intact = well_formed and [phase, *signed] == ["sure", index, chain]
        require(f"entry {index} or an earlier one was modified", ok=is_intact)
        self.last_index: int = index
        self.recovery: int = term // RECOVERY_TERM_STEP


class ClusterFile:
    """A cluster file: the founders and, in an export, the later changes of the voters."""

    def __init__(self, path: Path, content: bytes) -> None:
        try:
            raw = json.loads(content, object_pairs_hook=reject_duplicate_keys)
            is_supported = raw["format"] == "p2pfl-node cluster 1"
            self.name: str = raw["name"]
            founders = {name: Member.parse(each).digest for name, each in raw["founders"].items()}
            self.fingerprint = cluster_fingerprint(self.name, founders, raw.get("recovery", 0))
            self.changes = [Segment(self._convert(b64decode(each)), "members") for each in raw.get("changes", ())]
        except (ValueError, LookupError, TypeError, AttributeError, struct.error, VerificationError):
            is_supported = False
        require(f"{path} is neither an intact cluster file nor a CA certificate (PEM)", ok=is_supported)

    @staticmethod
    def _convert(change: bytes) -> Json:
        """Convert a certified change to the form that it has in an evidence file, with the signed bytes intact."""
        (_, index, chain), entry_start = unpack(change, unpack(change, 1)[1])
        entry_end = unpack(change, entry_start)[1]
        hashes, proof_start = unpack(change, entry_end)
        claim_start = unpack(change, proof_start + 1)[1]
        claim_end = unpack(change, claim_start)[1]
        return {
            "before": {"index": index, "chain": chain.hex()},
            "entries": [{"entry": b64encode(change[entry_start:entry_end])}, *({"hash": h.hex()} for h in hashes)],
            "claim": b64encode(change[claim_start:claim_end]),
            "signatures": {name: b64encode(each) for name, each in unpack(change, claim_end)[0].items()},
        }

    def agrees_with(self, changes: list[Segment]) -> bool:
        """Return whether a history has the same changes, as far as both go."""
        pairs = ((a.disclosed[0][1], b.disclosed[0][1]) for a, b in zip(self.changes, changes, strict=False))
        return all((a.since, a.key) == (b.since, b.key) for a, b in pairs)


# --- keys and voters --------------------------------------------------------------------------------------------------


def has_issued(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return whether a CA has signed a certificate."""
    with suppress(ValueError, TypeError, InvalidSignature):
        certificate.verify_directly_issued_by(ca)
        return True
    return False


def is_ca(certificate: x509.Certificate) -> bool:
    """Return whether a certificate is that of a CA."""
    return any(isinstance(each.value, x509.BasicConstraints) and each.value.ca for each in certificate.extensions)


class KeyRing:
    """The auditor's cluster files, shared CAs and CRLs, and the node certificates that those CAs have issued.

    A key's deadline is the Unix time at which its certificate expires: -inf if it is revoked, and inf if it has none.

    Attributes:
        root: None if the auditor has no root of trust.
    """

    def __init__(self, cluster: str, paths: Iterable[Path], root: RootOfTrust | None) -> None:
        self.cluster = cluster
        self.shared_cas: list[x509.Certificate] = []
        self.cluster_files: list[ClusterFile] = []
        for path in paths:
            if b"-----BEGIN CERTIFICATE-----" in (content := path.read_bytes()):
                self.shared_cas += x509.load_pem_x509_certificates(content)
            else:
                self.cluster_files.append(file := ClusterFile(path, content))
                require(f"{path} is of the cluster {file.name}, but the evidence of {cluster}", ok=file.name == cluster)
        is_complete = root is None or root.founders or self.cluster_files
        require("--revoked and --allow-majority need --founders or a cluster file", ok=is_complete)
        self.root = RootOfTrust() if root is None and self.cluster_files else root
        self._crls = [(path, crl) for path in (root.revoked if root else ()) for crl in self._read_crls(path)]
        self._revoked: dict[x509.Certificate, set[int]] = {}
        self._keys: dict[str, list[tuple[Any, float]]] = {}
        self._consensus_keys: dict[bytes, EllipticCurvePublicKey] = {}

    @staticmethod
    def _read_crls(path: Path) -> list[x509.CertificateRevocationList]:
        content = path.read_bytes()
        blocks = re.findall(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----", content, re.DOTALL)
        try:
            return [x509.load_pem_x509_crl(each) for each in blocks] or [x509.load_der_x509_crl(content)]
        except ValueError:
            raise VerificationError(f"{path} is not a revocation list") from None

    @staticmethod
    def _has_signed(ca: Any, crl: x509.CertificateRevocationList) -> bool:
        return crl.issuer == ca.subject and crl.is_signature_valid(ca.public_key())

    def verify_crls(self, members: Iterable[Member]) -> None:
        """Raise VerificationError for a CRL that neither a shared CA nor a CA of these members has signed."""
        own = {der for member in members for der in member.authorities}
        for path, crl in self._crls:
            authorities = [*self.shared_cas, *map(x509.load_der_x509_certificate, own)]
            is_signed = any(self._has_signed(ca, crl) for ca in authorities)
            require(f"{path} is not signed by this CA, nor by the CA of a member", ok=is_signed)

    def _deadline(self, chain: list[x509.Certificate]) -> float:
        for issued, ca in pairwise(chain):
            if ca not in self._revoked:
                crls = (crl for _, crl in self._crls if self._has_signed(ca, crl))
                self._revoked[ca] = {each.serial_number for crl in crls for each in crl}
            if issued.serial_number in self._revoked[ca]:
                return -math.inf
        return chain[0].not_valid_after_utc.timestamp()

    def add(self, der: bytes) -> None:
        """Add a certificate if a shared CA issued it to a node; ignore it otherwise."""
        certificate = x509.load_der_x509_certificate(der)
        for ca in (ca for ca in self.shared_cas if has_issued(ca, certificate) and not is_ca(certificate)):
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            (name,) = names.get_values_for_type(x509.DNSName)
            key, known = certificate.public_key(), self._keys.get(name, [])
            deadline = max([self._deadline([certificate, ca]), *(until for other, until in known if other == key)])
            self._keys[name] = [(key, deadline), *(each for each in known if each[0] != key)]

    def _is_valid(self, key: Any, label: str, content: bytes, signature: bytes) -> bool:
        with suppress(InvalidSignature, TypeError):
            key.verify(signature, f"p2pfl-node/{label}/1\0{self.cluster}\0".encode() + content, ECDSA(SHA256()))
            return True
        return False

    def _verify_shared(self, node: str, label: str, content: bytes, signature: bytes) -> float | None:
        keys = self._keys.get(node, [])
        for position, (key, deadline) in enumerate(keys):
            if self._is_valid(key, label, content, signature):
                keys.insert(0, keys.pop(position))  # the node's next signature is probably by the same key
                return deadline
        return None

    def verify_request(self, site: str, entry: Json, member: Member | None) -> float | None:
        """Return the deadline of the key that signed a request; None unless the anchor or shared CA certifies it."""
        signed = "demand", entry["content"], entry["signature"]
        if member is None:
            self.add(entry["certificate"])
            return self._verify_shared(site, *signed)
        chain = [certificate := x509.load_der_x509_certificate(entry["certificate"])]
        authorities = [x509.load_der_x509_certificate(der) for der in member.authorities]
        for ca in reversed(authorities):
            chain += [ca] * (has_issued(ca, chain[-1]) and is_ca(ca))
        is_certified = chain[1:][-1:] == authorities[:1] and certificate.subject.rfc4514_string() == member.subject
        is_valid = is_certified and not is_ca(certificate) and self._is_valid(certificate.public_key(), *signed)
        return self._deadline(chain) if is_valid else None

    def signers(self, qc: Json, records: dict[str, Member]) -> dict[str, float]:
        """Return the valid signers of a quorum certificate, with deadlines. Without records, the shared CA decides."""
        vote, signers = b64decode(qc["claim"]), {}
        for node, signature in qc["signatures"].items():
            signed = "consensus", vote, b64decode(signature)
            if node in records:
                if (key := records[node].consensus_key) not in self._consensus_keys:
                    self._consensus_keys[key] = EllipticCurvePublicKey.from_encoded_point(SECP256R1(), key)
                if self._is_valid(self._consensus_keys[key], *signed):
                    signers[node] = math.inf
            elif not records and (deadline := self._verify_shared(node, *signed)) is not None:
                signers[node] = deadline
        return signers


def describe_request(site: str, change: Json) -> str:
    """Describe a signed membership request."""
    node, record = change.get("node", site), change.get("record", {})
    member = Member.parse(record).describe(node) if record.get("anchor") else node
    action = {
        "AddMember": f"add {node}",
        "AdmitMember": f"{'replace' if change.get('replaces') else 'add'} {member}",
        "RemoveMember": f"remove {node}",
        "UpdateMember": f"update {member}",
        "Promote": "become a voter",
        "Demote": "become a learner",
        "AcceptAnchors": "move to the members' own trust anchors",
    }[change["type"]]
    return f"{site} {'asked' if change.get('wanted', True) else 'withdrew its request'} to {action}"


class VoterHistory:
    """The voters at each log index: a chain of valid membership changes, each signed by a quorum of the prior set.

    It covers the time between two disaster recoveries, and must begin in the root of trust: no quorum signs a recovery.

    Attributes:
        chain: the voter sets that the root of trust covers.
        file: the auditor's cluster file in which the history begins, if any.
        requests: the signed membership requests by log index.
        last_shared: the last index that a quorum has signed under a shared CA.
    """

    def __init__(self, keys: KeyRing, raw: Json, recovery: int) -> None:
        self._keys, root = keys, keys.root
        # If the only voter recovers, ``raw`` has the segments from both before and after that.
        changes = [change for each in raw["changes"] if (change := Segment(each, "members")).recovery == recovery]
        sets = [Membership(0, unpack(b64decode(raw["first"]))[0])]
        for ((_, membership),) in (change.disclosed for change in changes):
            sets.append(membership)
        start = next((position for position, each in enumerate(sets) if each.records), len(changes))
        self.first = sets[0]
        is_named = root is None or set(self.first.names) in map(set, root.founders)
        self._trusts_shared_ca = bool(keys.shared_cas) and is_named and not self.first.records
        self._needs_old_root = (
            f"a voter history starts with {', '.join(self.first.names)}, which does not match --founders; "
            "the cluster had a shared CA, so the root of trust is its ca.pem and --founders"
        )
        if sets[-1].records:
            self._needs_old_root = (
                "the study began before the members moved to their own trust anchors, so it needs the old root of "
                "trust as well: --trust ca.pem --founders A,B,C, with the first members under the shared CA"
            )
        if recovery:
            self._needs_old_root += f". Repeat --founders with the member that began recovery {recovery}"
        self.file = self._find_file(sets[start], changes[start:], recovery) if sets[start].records else None
        if self.file:  # so that a file can't revive retired keys by omitting the changes that the auditor knows
            changes += self.file.changes[len(changes) - start :]
        self.last_shared = 0
        start = 0 if self._trusts_shared_ca else start
        self.chain = [sets[start]]
        self.at(sets[start].since)
        for change in changes[start:]:
            self._add_change(change)
        self.requests: dict[int, str] = {}
        self._memberships = list(self.chain)
        for each in raw.get("requests", ()):
            if (segment := Segment(each, "data", "members")).recovery == recovery:
                self._add_requests(segment)

    def _find_file(self, founders: Membership, changes: list[Segment], recovery: int) -> ClusterFile | None:
        """Return the auditor's latest cluster file of this history. Raises UnanchoredError if it has no other root."""
        records = {name: founders.records[name] for name in founders.names}
        event = f"recovery {recovery}" if recovery else "the founding"
        if any(each.accepts_shared_ca for each in records.values()):
            event, recovery = "the migration", 0  # its file does not count the recoveries under the shared CA
        expected = cluster_fingerprint(self._keys.cluster, {n: each.digest for n, each in records.items()}, recovery)
        named = [each for each in self._keys.cluster_files if each.fingerprint == expected]
        files = [each for each in named if each.agrees_with(changes)]
        if self._keys.root is not None and not self._trusts_shared_ca:
            subject = f"the cluster file of {event} by {', '.join(records)}"
            message = (
                f"{subject} is missing; the evidence claims the fingerprint {expected}. Obtain that file "
                "independently, and add it with --trust. If the members do not know it, the evidence is forged"
            )
            require(message, ok=named, error=UnanchoredError)
            require(f"{subject} has other membership changes than the evidence", ok=files, error=UnanchoredError)
        return max(files, key=lambda each: len(each.changes), default=None)

    def _add_change(self, change: Segment) -> None:
        old, ((index, new),) = self.chain[-1], change.disclosed
        require(f"entry {index}: the membership changes are out of order", ok=index > old.since)
        is_valid = len(new.changes_from(old)) == 1 and new.bft >= old.bft and bool(new.records) >= bool(old.records)
        require(f"entry {index} is not a valid membership change", ok=is_valid)
        deadline, message = self._verify_quorum(change, [old], bft=new.bft)
        require(message, ok=deadline > 0)  # membership entries have no timestamp
        self.chain.append(new)

    def _add_requests(self, segment: Segment) -> None:
        """Verify membership requests, and the changes of learners, whose anchors no voter set may contain."""
        try:
            deadline, message = self.verify(segment)
            require(message, ok=deadline > 0)
        except VerificationError:
            if any(each.records and each.key == segment.voters_hash for each in self.chain):
                raise
            return  # an audit of a later study needs neither the shared CA, nor its predecessors
        for index, entry in segment.disclosed:
            if isinstance(entry, Membership):
                self._memberships = sorted([*self._memberships, entry], key=lambda each: each.since)
                continue
            with suppress(VerificationError):  # its CA, or its learner's anchor, is unknown; it is then not reported
                request, deadline = self.verify_request(index, entry)
                note = " (its certificate has been revoked)" * (deadline < 0)
                self.requests[index] = describe_request(request["by"], request["change"]) + note

    def _sets_until(self, index: int) -> list[Membership]:
        sets = [each for each in self.chain if each.since <= index]
        require(self._needs_old_root, ok=sets and (sets[-1].records or self._trusts_shared_ca), error=UnanchoredError)
        return sets

    def at(self, index: int) -> Membership:
        """Return the voter set at a log index."""
        return self._sets_until(index)[-1]

    def verify(self, segment: Segment) -> tuple[float, str]:
        """Raise VerificationError unless a quorum has signed the segment's commit certificate.

        Return the time after which too many of their keys had expired, and the message for that case.
        """
        # A node may sign before it learns that the latest change is committed.
        candidates = self._sets_until(segment.last_index)[-2:]
        if len(candidates) == 1 and candidates[0].since and not self._trusts_shared_ca:
            require(self._needs_old_root, ok=candidates[0].key == segment.voters_hash, error=UnanchoredError)
        return self._verify_quorum(segment, candidates, bft=candidates[-1].bft)

    def _verify_quorum(self, segment: Segment, candidates: list[Membership], *, bft: bool) -> tuple[float, str]:
        entry, root = f"entry {segment.last_index}", self._keys.root
        named = [each for each in candidates if each.key == segment.voters_hash]
        require(f"{entry} is signed for a voter set that was not in effect at that entry", ok=named)
        voters, records = named[-1].names, named[-1].records
        signers = {n: until for n, until in self._keys.signers(segment.raw, records).items() if n in voters}
        max_faulty = (len(voters) - 1) // 3
        message = f"{entry}: only {len(signers)} of {len(voters)} signatures are valid"
        message += "" if records else " under this CA (if it was replaced, add the other one with --trust)"
        require(message, ok=len(signers) > (len(voters) + max_faulty * bft) // 2)
        if not records:
            self.last_shared = max(self.last_shared, segment.last_index)
        if root is None or records:
            return math.inf, ""
        # Only the auditor may lower the quorum: the BFT flag of the initial voter set is not signed.
        has_quorum = root.allow_majority or len(signers) > (len(voters) + max_faulty) // 2
        require(f"{message}; if version 0.1 founded this cluster, pass --allow-majority", ok=has_quorum)
        # A revoked or expired key may be in anyone's hands. Any max_faulty + 1 valid keys include an honest one.
        deadline = sorted(signers.values())[-max_faulty - 1]
        stale = ", ".join(sorted(node for node, until in signers.items() if until <= deadline))
        return deadline, f"{entry}: the keys of {stale} are revoked, or had expired"

    def verify_request(self, index: int, entry: Json) -> tuple[Json, float]:
        """Verify a request with the anchor or shared CA in effect at its index. Return it, and its key's deadline."""
        request, voters = unpack(entry["content"])[0], self.at(index)
        site = request["by"]
        members: list[Member | None] = [voters.records.get(site)]
        if voters.records and site not in voters.names:  # the file may lack the entry that added this learner
            latest = [each for each in self._memberships if each.since <= index][-1]
            following = [each for each in self._memberships if each.since > index and site in each.records][:1]
            members = [each.records[site] for each in (latest, *following) if site in each.records]
        if (change := request["change"])["type"] == "UpdateMember" and (new := change["record"].get("anchor")):
            members += [m._replace(authorities=(m.authorities[0], *new.get("intermediates", ()))) for m in members if m]
        valid = [until for each in members if (until := self._keys.verify_request(site, entry, each)) is not None]
        remedy = "" if voters.records else " under this CA (if it was replaced, add the other one with --trust)"
        require(f"entry {index}: the signature of {site} is not valid{remedy}", ok=valid)
        return request, valid[0]

    @property
    def members(self) -> set[Member]:
        """The records of all members at any time."""
        return {record for each in self._memberships for record in each.records.values()}

    def __str__(self) -> str:
        """Describe the initial voters and each membership change."""
        changes = (f"{new.changes_from(old)[0]} at entry {new.since}" for old, new in pairwise(self.chain))
        return "; ".join([", ".join(self.chain[0].names), *changes])


class Step(NamedTuple):
    """A verified segment's entry (None if all are redacted), and the result of ``VoterHistory.verify``."""

    position: int
    entry: Json | None
    history: VoterHistory
    time: float
    expiry: tuple[float, str]


class EvidenceFile:
    """One member's file. ``histories`` has those that its steps need: the founders of others need not be trusted."""

    def __init__(self, path: Path, header: Json, keys: KeyRing) -> None:
        self._path, self._header, self._keys = path, header, keys
        self.histories: dict[tuple[int, int], VoterHistory] = {}  # by position and recovery
        for each in header["certificates"]:
            keys.add(b64decode(each))

    def _history(self, number: int, recovery: int) -> VoterHistory:
        if (number, recovery) not in self.histories:
            history = VoterHistory(self._keys, self._header["histories"][number], recovery)
            had_anchors = any(each.chain[-1].records for each in self.histories.values())
            require("a shared CA follows the members' own trust anchors", ok=history.first.records or not had_anchors)
            self.histories[number, recovery] = history
        return self.histories[number, recovery]

    def steps(self) -> Iterator[Step]:
        """Verify and yield the study's entries in log order."""
        last_index = number = recovery = 0
        for raw in read_steps(self._path, {}):
            segment = Segment(raw, "data")
            is_ordered = last_index <= segment.prev_index and number <= raw["history"] and recovery <= segment.recovery
            require(f"entry {segment.last_index} is out of order", ok=is_ordered)
            last_index, number, recovery = segment.last_index, raw["history"], segment.recovery
            history = self._history(number, recovery)
            expiry = history.verify(segment)
            time = min((e.get("at", e.get("committed_at", 0)) for _, e in segment.disclosed), default=math.inf)
            for index, entry in segment.disclosed or [(last_index, None)]:
                yield Step(index, entry, history, time, expiry)

    def describe_recoveries(self) -> Iterator[str]:
        """Yield a line for each break in the chain of quorums. Call it after ``steps``."""
        for (number, recovery), history in self.histories.items():
            if len(founders := history.chain[0].names) == 1 and (number or recovery):
                yield f"RECOVERY by {founders[0]} alone, a break in the chain of quorums (recovery {recovery})"


# --- the study --------------------------------------------------------------------------------------------------------


class Lineage:
    """Verifies that each model version is based on its predecessor, and keeps only what the report needs.

    Release 0.2 discarded old versions, so those before ``retained`` consecutive ones of protocol 1 may be missing.

    Attributes:
        first, last: the ends of the last run of consecutive versions.
        found: the last version with each of the digests asked for, and whether it is signed.
    """

    def __init__(self, unsigned: list[Json], retained: int, digests: Collection[str]) -> None:
        self._unsigned = sorted(unsigned, key=self._order, reverse=True)
        self._retained, self._digests = retained, digests
        self._gaps: list[str] = []
        self._run = 0
        self.first: Json = {}
        self.last: Json = {}
        self.last_signed: Json = {}
        self.found: dict[str, tuple[int, bool]] = {}

    @staticmethod
    def _order(model: Json) -> tuple[int, bool]:
        return model["version"], model.get("is_tally", False)

    def add(self, model: Json) -> None:
        """Add the next signed version."""
        earlier = self.last_signed
        # Unsigned versions may only fill a gap at a disaster recovery.
        may_fill = not earlier or earlier["term"] // RECOVERY_TERM_STEP != model["term"] // RECOVERY_TERM_STEP
        while self._unsigned and self._order(self._unsigned[-1]) <= self._order(model):
            require(f"version {model['version']} does not follow version {earlier.get('version')}", ok=may_fill)
            self._append(self._unsigned.pop(), is_signed=False)
        self._append(model, is_signed=True)
        self.last_signed = model

    def _append(self, model: Json, *, is_signed: bool) -> None:
        version, last = model["version"], self.last
        if not last:
            self.first = model
            if (version, model["base"]) != (0, None):
                self._gaps.append(f"the versions before {version or 'the first evaluation'} are missing")
        elif (version - last["version"], model["base"]) != (not model.get("is_tally"), last["digest"]):
            message, end = f"version {version} does not follow version {last['version']}", version - 1
            end += model.get("is_tally", False)
            require(f"{message}; ask other members", ok=end > last["version"])
            self._gaps.append(f"{message}: versions {last['version'] + 1} to {end} are missing")
            self.first, self._run = model, 0
        self._run += "study_digest" not in model
        if self._run >= self._retained:
            self._gaps.clear()
        del self._gaps[5:]
        self.last = model
        if model["digest"] in self._digests:
            self.found[model["digest"]] = version, is_signed

    def finish(self) -> None:
        """Raise VerificationError if versions are missing, or unsigned ones follow the last signed one."""
        while self._unsigned:
            require(f"version {self._unsigned[0]['version']} is not signed", ok=not self.last_signed)
            self._append(self._unsigned.pop(), is_signed=False)
        require("; ".join([*self._gaps, _MERGE_REMEDY]), ok=not self._gaps)


class Audit:
    """Replays and verifies the signed entries of one study in log order.

    Attributes:
        decisions: each site's latest signed decision on the study: approval (True) or refusal (False).
        first_index, last_index, entry_count: of the entries that are not redacted.
        stale_signers: the sites that signed a request with a revoked or expired key, each with the key's deadline.
    """

    def __init__(self, study: str, lineage: Lineage, unsigned_decisions: Json, *, is_anchored: bool) -> None:
        self.study = json.loads(study, object_pairs_hook=reject_duplicate_keys)
        self.digest = digest_of(study.encode())
        self.decisions: dict[str, bool] = {}
        self.first_index = self.last_index = self.entry_count = 0
        self.stale_signers: set[tuple[str, float]] = set()
        self._lineage, self._is_anchored, self._unsigned_decisions = lineage, is_anchored, unsigned_decisions
        self._expired: dict[float, str] = {}
        self._last_entry: Json = {}
        self._is_trained = False
        self._initial_models: list[Json] = []
        self._seen_requests: set[bytes] = set()
        self._ever_approved: set[str] = set()
        self._approved_in_round: set[str] = set()
        self._sites: set[str] = set(self.study.get("privacy", {}).get("sites", ()))
        self._sums, self._stop = 0, ""
        self._first_sites: set[str] = set()
        self._outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def add(self, step: Step) -> None:
        """Verify the next entry. Several files may supply the same one."""
        index, entry = step.position, step.entry
        self._expired.setdefault(*step.expiry)
        if entry is not None and index == self.last_index:
            require(f"the files differ in entry {index}", ok=entry == self._last_entry)
        elif entry is not None:
            self.first_index, self.last_index, self._last_entry = self.first_index or index, index, entry
            self.entry_count += 1
            if entry["type"] == "Demanded":  # the wire tag of a signed request
                self._on_request(index, *step.history.verify_request(index, entry))
            else:
                require(f"entry {index} is neither a request nor a model", ok=entry["type"] == "GlobalModel")
                self._on_version(entry, step.history.at(index).names)
        # A key counts as expired only if all later entries agree, so one leader's fast clock can't make it look so.
        self._expired = {deadline: message for deadline, message in self._expired.items() if deadline < step.time}
        self.stale_signers = {(site, deadline) for site, deadline in self.stale_signers if deadline < step.time}

    def finish(self) -> None:
        """Verify what only the whole study shows."""
        require(next(iter(self._expired.values()), ""), ok=not self._expired)
        if self._is_anchored:
            require(f"the signed start of the study is missing; {_MERGE_REMEDY}", ok=self._initial_models)
            self._verify_budget()
        self._lineage.finish()

    def _on_request(self, index: int, request: Json, deadline: float) -> None:
        site, change = request["by"], request["change"]
        is_start = change["type"] == "StartStudy" and change["study"] == self.study
        is_decision = change["type"] == "Decide" and change["study"] == self.study["name"]
        if change["type"] == "Steer" and change["study"] == self.study["name"] and change.get("differing"):
            self._stop = f"{site} stopped it, because these sites differ: {', '.join(change['differing'])}"
            return
        is_this_study = is_start or (is_decision and change["digest"] == self.digest)
        require(f"entry {index} belongs to another study", ok=is_this_study)
        if request["request"] in self._seen_requests:
            return  # nodes ignore replayed requests too
        self._seen_requests.add(request["request"])
        # A second start, or a decision before the start, belongs to a deleted study with the same settings.
        is_in_order = is_start != bool(self._initial_models) or not self._is_anchored
        message = f"entry {index}: the signed start of the study is missing before it, or duplicated; {_MERGE_REMEDY}"
        require(message, ok=is_in_order)
        if is_start:
            self._initial_models.append(change["first"])
            self._first_sites = set(self._sites or change.get("members", ()))
        if self.decisions.get(site):  # its update may already be in the round during which it refuses
            self._approved_in_round.add(site)
        self.decisions[site] = is_start or change["approves"]  # starting a study implies approving it
        if self.decisions[site]:
            self._ever_approved.add(site)
        elif self._sums and site in self._sites:
            self._stop = self._stop or f"{site} has withdrawn"
        self.stale_signers.add((site, deadline))

    def _on_version(self, model: Json, voters: list[str]) -> None:
        name = f"version {model['version']}"
        require(f"{name} belongs to another study", ok=model["study"] == self.study["name"])
        require(
            f"{name} belongs to another study of this name", ok=model.get("study_digest", self.digest) == self.digest
        )
        if self._initial_models or self._is_anchored:
            require(f"the signed start of the study is missing before {name}; {_MERGE_REMEDY}", ok=self._initial_models)
            matches = (
                (model.get("task", ""), model.get("classes", 0)) == (first["task"], first["classes"])
                and (model["version"] > 0 or model["digest"] == first["digest"])
                for first in self._initial_models
            )
            require(f"{name} does not match the study's task or initial model", ok=any(matches))
        if model["updates"]:
            uses_secagg = self.study["privacy"]["exchange"] == "sum"
            require(f"{name} was not aggregated as the study specifies", ok=bool(model.get("roster")) == uses_secagg)
            approved = self._unsigned_decisions | self.decisions | dict.fromkeys(self._approved_in_round, True)
            absent = model.get("absent", {})
            named = [each for each in voters if each in self.study["privacy"].get("sites", voters)]
            unapproved = [each for each in named if each not in absent and not approved.get(each)]
            # A demoted member is absent, but no voter. Any other count means that the membership changed in the round.
            # Before protocol 3, an analysis also counts the members outside privacy.sites.
            same_membership = model["members"] in (len(voters), len(named), len({*named, *absent}))
            require(
                f"{name}: the approval of {', '.join(unapproved)} is missing", ok=not (unapproved and same_membership)
            )
            is_covered = model["updates"] <= len(self._ever_approved) or not self._is_anchored
            require(f"{name} has more updates than there are sites that approved the study", ok=is_covered)
            if "question" in model:
                sites = set(named) - set(absent)
                known = self._sites = self._sites or (sites if same_membership else set())
                is_same = model["updates"] == len(known) and (sites == known or not same_membership)
                require(f"{name} is a sum over other sites than those of the analysis", ok=is_same or not known)
                self._sums += not model["question"].get("is_final")
            elif self._is_training_round(model):
                self._count_participation(model, named)
        self._lineage.add(model)
        # With secure aggregation ("sum"), the first round only counts samples.
        self._is_trained |= bool(model["updates"]) and model["version"] > (self.study["privacy"]["exchange"] == "sum")
        self._approved_in_round.clear()

    def _is_training_round(self, model: Json) -> bool:
        """Return whether an entry with updates is neither the final evaluation nor the statistics round."""
        if model.get("is_tally") or not self._initial_models:
            return False
        first, previous = self._initial_models[0], self._lineage.last
        has_statistics = first.get("columns") or self.study["privacy"]["exchange"] == "sum"
        # The result of the statistics round may equal the initial model.
        is_result = previous.get("updates") and "study_digest" in previous
        return not (has_statistics and model["base"] == first["digest"] and not is_result)

    def _count_participation(self, model: Json, voters: list[str]) -> None:
        """Count a training round for its sites. An entry names the absent ones, but only counts the others."""
        absent = model.get("absent", {})
        others = self._ever_approved.intersection(voters).difference(absent)
        is_known = len(others) == model["updates"] >= model["members"] - len(absent)
        for site in others:
            self._outcomes[site]["present" if is_known else "unknown"] += 1
        for site, reason in absent.items():
            # A member that was admitted later is a site from its first approval.
            if not self._first_sites or site in self._first_sites or site in self._ever_approved:
                has_refused = reason == "approval" and self.decisions.get(site) is False
                self._outcomes[site]["refused" if has_refused else reason] += 1

    def participation_lines(self) -> Iterator[str]:
        """Yield for each site in how many of the signed training rounds it took part."""
        for site, counts in sorted(self._outcomes.items()):
            verb = "evaluated" if site in self.study.get("rounds", {}).get("validation_only", ()) else "trained"
            rounds, unknown = f"{counts.total():,} round{'s' * (counts.total() != 1)}", counts["unknown"]
            reasons = [each for each in counts.most_common() if each[0] not in ("present", "unknown")]
            missed = ", ".join(f"{count:,} ({ABSENCE_TEXTS.get(reason, reason)})" for reason, count in reasons)
            details = f"; missed {missed}" * bool(missed) + f"; unknown for {unknown:,}" * bool(unknown)
            present = f"{'at least ' * bool(unknown)}{counts['present']:,}"
            yield f"participation: {site} {verb} in {present} of {rounds}{details}"

    def analysis_lines(self, results: set[str], label: str) -> Iterator[str]:
        """Verify the results in the files, and yield how the study has ended if it is an analysis."""
        question = self._lineage.last.get("question", {})
        signed = {question["digest"]} if question.get("is_final") else set()
        is_intact = {digest_of(result.encode()) for result in results} == signed
        require("the result is missing, or is not the one that was signed", ok=is_intact)
        sums = f"{self._sums} sum{'s' * (self._sums != 1)} over the sites {', '.join(sorted(self._sites)) or '(none)'}"
        if signed:
            yield f"{label}the result of {sums}: {question['digest']}"
        if error := question.get("error") if signed else self._stop:
            yield f"FAILED: {error}"
        elif not signed and self.study.get("task", {}).get("kind") == "analysis":
            yield f"UNFINISHED: no result after {sums}; it continues, was stopped, or has lost a site"

    def describe_epsilon(self, last: Json) -> str:
        """Return the epsilon that the study has spent. It is unqualified only if the file shows no other code."""
        spent = f"{last.get('epsilon', 0):g}"
        if self.study.get("privacy", {}).get("epsilon") is None:
            return spent

        # This script runs without the package, so it repeats TaskSettings.has_built_in_fingerprint.
        task = self.study.get("task", {})
        has_built_in_name = task.get("name") in ("ann", "cnn", "tabular", "image-classification")
        pattern = re.escape(task.get("name", "")) + r" \S+ \([0-9a-f]{12}\)"
        is_built_in = has_built_in_name and re.fullmatch(pattern, last.get("task", ""))
        if is_built_in and not (task.get("code") or task.get("bundle") or self.study.get("initial")):
            return spent
        return f"{spent}, as reported by the study's code"

    def privacy_lines(self, last: Json) -> Iterator[str]:
        """Yield the reasons why the epsilon that the study has spent is not the guarantee of its models."""
        if self.study.get("privacy", {}).get("epsilon") is None:
            yield "privacy: this study does not use differential privacy, so an epsilon of 0 is no guarantee"
        elif initial := self.study.get("initial"):
            yield f"privacy: the epsilon omits the initial model ({initial}), whose guarantee is unknown from this file"
        if last.get("is_unaccounted"):
            yield "privacy: the guarantee is unknown, because a site reported no epsilon within the budget"

    def _verify_budget(self) -> None:
        """Verify that the reported epsilon fits the study's privacy budget, to expose models of a same-named study."""
        budget = self.study["privacy"]["epsilon"]
        if budget is not None and self._is_trained:
            spent = self._lineage.last_signed.get("epsilon", 0)
            message = f"the study has a privacy budget of epsilon {budget:g}, but its last version reports {spent:g}"
            require(message, ok=0 < spent <= budget * 1.001)


# --- the report -------------------------------------------------------------------------------------------------------


def equivocations(pairs: list[list[Json]], keys: KeyRing, histories: list[VoterHistory]) -> Iterator[str]:
    """Verify each pair of conflicting votes, and yield a line that names the nodes that signed both."""
    anchored = {each.key: each.records for history in histories for each in history.chain if each.records}
    for pair in pairs:
        votes = [unpack(b64decode(each["claim"]))[0] for each in pair]
        (slot, value), (other_slot, other_value) = (c[3:5] if c[0] == "vote" else (c[2][:2], c[2][2]) for c in votes)
        first, second = (keys.signers(qc, anchored.get(vote[1], {})) for qc, vote in zip(pair, votes, strict=True))
        nodes = sorted(first.keys() & second.keys())
        conflict = slot == other_slot and value != other_value and all(c[0] in ("vote", "held", "sure") for c in votes)
        if conflict and not nodes and anchored and not all(vote[1] in anchored for vote in votes):
            yield "unsigned: a proof of equivocation is from a time that this root of trust does not cover"
            continue
        require("invalid equivocation proof: no node signed two conflicting votes", ok=conflict and nodes)
        yield f"EQUIVOCATION by nodes that are Byzantine or ran on an old copy of their state: {', '.join(nodes)}"


def reported_membership(reported: Json) -> Iterator[str]:
    """Yield the past changes and pending requests as the exporting node states them."""
    for state, key in (("done", "changes"), ("pending", "pending")):
        for each in reported.get(key, ()):
            subject = " ".join(
                filter(None, [each["kind"], each["node"], each["fingerprint"] and f"({each['fingerprint']})"])
            )
            yield f"unsigned: {state}: {subject}, asked by {', '.join(each['by']) or 'an unknown member'}"


def assumptions(audit: Audit, root: RootOfTrust, histories: list[VoterHistory]) -> Iterator[str]:
    """Yield the assumptions that remain after successful verification."""
    min_voters = min(len(each.names) for history in histories for each in history.chain)
    yield (
        "fewer than a third of the voters were faulty at any time, or have leaked their keys since; the smallest "
        f"voter set ({min_voters}) tolerates {(min_voters - 1) // 3}"
    )
    if last_shared := max(history.last_shared for history in histories) * any(each.members for each in histories):
        yield f"no holder of the shared CA's key forged an entry up to {last_shared}"
    if root.allow_majority:
        yield "no voter was faulty before BFT mode began (--allow-majority)"
    if not root.revoked:
        yield "no key was revoked (--revoked was not given)"
    if stale := sorted({site for site, _ in audit.stale_signers}):
        yield f"{', '.join(stale)} really made the requests that are signed with revoked or expired keys"
    yield "the timestamps (used for key expiry) and epsilon are correct; members report them"
    omitted = audit.last_index - audit.first_index + 1 - audit.entry_count
    yield (
        f"no refusal, later version or other study of this name is withheld; the file ends at entry "
        f"{audit.last_index}, and omits {omitted} entries since entry {audit.first_index}. Compare other members' files"
    )


def _require_signed(sites: Json, versions: list[Json], root: RootOfTrust | None) -> list[str]:
    warning = f"UNSIGNED, so anyone could have modified it: {len(versions)} versions, decisions of {len(sites)} sites"
    message = f"{warning}; {_MERGE_REMEDY}, or read it without --founders and without a cluster file"
    require(message, ok=not (root and (sites or versions)), error=UnanchoredError)
    return [warning] if sites or versions else []


def _membership_lines(files: list[EvidenceFile], keys: KeyRing) -> Iterator[str]:
    histories = [history for file in files for _, history in sorted(file.histories.items())]
    used = [history.file for history in histories if history.file]
    message = "the evidence does not show the founders of the cluster file; give the root of trust of the study's time"
    require(message, ok=used or not keys.cluster_files, error=UnanchoredError)
    keys.verify_crls(member for history in histories for member in history.members)
    label = "verified: " if keys.root else ""
    yield from (f"{label}the cluster file has the fingerprint {file.fingerprint}" for file in used)
    yield from (
        f"{label}voters {h}" if label else f"founding members, to be confirmed independently: {h}" for h in histories
    )
    yield from (line for file in files for line in file.describe_recoveries())
    requests = {index: text for history in histories for index, text in history.requests.items()}
    yield from (f"{label}entry {index}: {text}" for index, text in sorted(requests.items()))


def _report_lines(
    paths: list[Path], trusted: list[Path], models: list[Path], retained: int, root: RootOfTrust | None
) -> Iterator[str]:
    evidence, *others = headers = [read_header(path) for path in paths]
    for path, other in zip(paths[1:], others, strict=True):
        require(f"{path} is of another study", ok=all(other[key] == evidence[key] for key in ("cluster", "study")))
    keys = KeyRing(evidence["cluster"], trusted, root)
    root, label = keys.root, "verified: " if keys.root else ""
    # What one file lacks signatures for, another one must supply.
    sites, unsigned = ({}, []) if others else (evidence["unsigned"]["sites"], evidence["unsigned"]["versions"])
    _require_signed(sites, unsigned, root)
    totals = ((path, each["totals"]) for path, each in zip(paths, headers, strict=True) if "totals" in each)
    digests = {f"the transcript of totals in {path}": digest_of(b64decode(content)) for path, content in totals}
    for model in models:
        with model.open("rb") as stream:
            digests[str(model)] = "sha256:" + file_digest(stream, "sha256").hexdigest()
    files = [EvidenceFile(path, header, keys) for path, header in zip(paths, headers, strict=True)]
    lineage = Lineage(unsigned, retained, set(digests.values()))
    audit = Audit(evidence["study"], lineage, sites, is_anchored=root is not None)
    for step in heapq.merge(*(file.steps() for file in files), key=lambda step: step.position):
        audit.add(step)
    audit.finish()
    sites = {site: each for site, each in evidence["unsigned"]["sites"].items() if audit.decisions.get(site) != each}
    histories = [history for file in files for history in file.histories.values()]
    yield f"{label}study {audit.study['name']} of the cluster {evidence['cluster']}: {audit.digest}"
    yield from dict.fromkeys(_membership_lines(files, keys))
    yield from reported_membership(evidence.get("membership", {}))
    yield from _require_signed(sites, unsigned, root)
    decisions = sorted((audit.decisions | sites).items())
    yield f"{label}approved by: {', '.join(site for site, approves in decisions if approves)}"
    if refused := [site for site, approves in decisions if not approves]:
        yield f"{label}refused by: {', '.join(refused)}"
    if last := lineage.last:
        first, at = lineage.first["version"], datetime.fromtimestamp(last["committed_at"], UTC)
        span = f"versions {first} to {last['version']}"
        spent = audit.describe_epsilon(last)
        yield f"{label}{span}, the last committed {at:%Y-%m-%d %H:%M} UTC; epsilon spent: {spent}"
        if first:
            yield f"MISSING: versions before {first}; release 0.2 kept only the latest ones, or they are withheld"
        yield from audit.participation_lines()
        yield from audit.privacy_lines(last)
    yield from audit.analysis_lines({header["result"] for header in headers if "result" in header}, label)
    yield from equivocations([pair for header in headers for pair in header["contradictions"]], keys, histories)
    for name, digest in digests.items():
        remedy = "only a file from model export --format committed is sure to have a version's bytes"
        require(f"{name} is not a version of this study; {remedy}", ok=digest in lineage.found)
        version, is_signed = lineage.found[digest]
        yield f"{label}{name} is version {version}{'' if is_signed else ', UNSIGNED'}"
    if root:
        yield from (f"assumed: {each}" for each in assumptions(audit, root, histories))
    else:
        has_anchors = any(history.members for history in histories)
        remedy = "Give the cluster file" if has_anchors else "Name the founding members with --founders"
        yield f"UNANCHORED: any single member could have forged all of this. {remedy}"


def check(
    evidence: Path,
    ca_path: Path | None,
    models: list[Path],
    retained: int = 10_000,
    root: RootOfTrust | None = None,
    *,
    trust: Sequence[Path] = (),
    merge: Sequence[Path] = (),
) -> list[str]:
    """Return the report's lines, or raise VerificationError.

    Args:
        ca_path, trust: cluster files, and certificates of shared CAs.
        retained: see ``Lineage``.
        merge: other members' evidence of the same study.
    """
    try:
        trusted = [*filter(None, [ca_path]), *trust]
        return [printable(line) for line in _report_lines([evidence, *merge], trusted, models, retained, root)]
    except VerificationError:
        raise
    except OSError as error:
        raise VerificationError(f"can't read {error.filename}: {error.strerror}") from error
    except Exception as error:  # the file is untrusted, and the parsers raise many exception types
        raise VerificationError(repr(error)[:300]) from error


def parse_names(text: str) -> list[str]:
    """Parse the comma-separated value of --founders."""
    return [name.strip() for name in text.split(",")]


def main() -> None:
    """Verify the files named on the command line. Exit with status 1 on any failure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    option = parser.add_argument
    option("evidence", type=Path)
    option("authority", type=Path, nargs="?", help="the cluster file, or the ca.pem of a shared CA")
    option("models", type=Path, nargs="*", default=[], help="safetensors files to match against the versions")
    option(
        "--founders", type=parse_names, action="append", metavar="A,B,C", help="under a shared CA; repeat per recovery"
    )
    option("--revoked", type=Path, action="append", default=[], metavar="FILE", help="a CA's revocation list")
    option("--trust", type=Path, action="append", default=[], metavar="FILE", help="another cluster file or ca.pem")
    option("--merge", type=Path, action="append", default=[], metavar="FILE", help="another member's evidence")
    option("--allow-majority", action="store_true", help="for a cluster that version 0.1 founded")
    try:
        args = parser.parse_intermixed_args()
    except SystemExit as exit_request:
        sys.exit(1 if exit_request.code else 0)  # only 0 and 1 are documented; argparse would exit with 2
    root = RootOfTrust(args.founders or (), args.revoked, args.allow_majority)
    files = args.evidence, args.authority, args.models
    try:
        lines = check(*files, root=root if any(root) else None, trust=args.trust, merge=args.merge)
        sys.stdout.writelines(f"{line}\n" for line in lines)
    except VerificationError as error:
        sys.exit(f"WRONG: {error}")


if __name__ == "__main__":
    main()
