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
# The phases of consensus, as a signed vote spells them.
ELECTION = "vote"
PREPARE = "held"
COMMIT = "sure"
# The label that the signature of a site's request covers.
_REQUEST_LABEL = "demand"

_HASH_BYTES = 32
_FINGERPRINT_BYTES = 20
_MAX_REPORTED_GAPS = 5
_MAX_ERROR_CHARS = 300
_BUDGET_TOLERANCE = 1.001
"""The factor by which a reported epsilon may exceed the privacy budget."""
_AMENDABLE_TASK_KEYS = ("bundle", "packages", "requirements")
_AMENDABLE_OPTIONS = ("script", "arguments")
_AMENDABLE_MODEL_KEYS = ("task", "metrics", "bundle", "has_own_loop")
_MERGE_REMEDY = "ask other members for their files, and add them with --merge"
_OTHER_CA_REMEDY = " under this CA (if it was replaced, add the other one with --trust)"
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
    "no-step": "its training took no step",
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
    characters = []
    for character in text:
        if character.isprintable():
            characters.append(character)
        else:
            characters.append(ascii(character).strip("'"))
    return "".join(characters)


class RootOfTrust(NamedTuple):
    """The facts that the auditor supplies and trusts, in addition to cluster files and CA certificates.

    Attributes:
        founders: with a shared CA, the cluster's initial voter set, and the first voter set of each disaster recovery.
        revoked: paths of the CRLs of the shared CA or of members' CAs.
        allow_majority: accept a simple majority as a quorum where the log says that Byzantine fault tolerance was off.
    """

    founders: Sequence[Collection[str]] = ()
    revoked: Sequence[Path] = ()
    allow_majority: bool = False


# --- formats ----------------------------------------------------------------------------------------------------------

_MSGPACK_CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}
_NUMBER_FORMATS = {
    0xCA: ">f",
    0xCB: ">d",
    0xCC: ">B",
    0xCD: ">H",
    0xCE: ">I",
    0xCF: ">Q",
    0xD0: ">b",
    0xD1: ">h",
    0xD2: ">i",
    0xD3: ">q",
}
"""The ``struct`` format of the number that follows each of these msgpack markers."""
_LENGTH_FORMATS = {
    0xC4: ">B",  # bin 8
    0xC5: ">H",  # bin 16
    0xC6: ">I",  # bin 32
    0xD9: ">B",  # str 8
    0xDA: ">H",  # str 16
    0xDB: ">I",  # str 32
    0xDC: ">H",  # array 16
    0xDD: ">I",  # array 32
    0xDE: ">H",  # map 16
    0xDF: ">I",  # map 32
}
"""The ``struct`` format of the length that follows each of these msgpack markers."""


def unpack(content: bytes, offset: int = 0) -> tuple[Any, int]:
    """Decode the msgpack value at ``offset``. Return the value and its end offset."""
    marker = content[offset]
    offset += 1

    is_fixint = marker < 0x80 or marker >= 0xE0
    if is_fixint:  # the marker is the value, as a signed byte
        bias = 0x100 if marker >= 0xE0 else 0
        return marker - bias, offset
    if marker in _MSGPACK_CONSTANTS:
        return _MSGPACK_CONSTANTS[marker], offset

    # A short string, array or map has its length in the marker's low bits.
    length_mask = 0x1F if marker >= 0xA0 else 0x0F
    length = marker & length_mask
    if marker in _LENGTH_FORMATS:
        length, offset = _unpack_number(_LENGTH_FORMATS[marker], content, offset)
    elif marker in _NUMBER_FORMATS:
        return _unpack_number(_NUMBER_FORMATS[marker], content, offset)

    is_binary = 0xC4 <= marker < 0xC7
    if is_binary:
        return content[offset : offset + length], offset + length

    is_string = 0xA0 <= marker < 0xC4 or 0xD9 <= marker < 0xDC
    if is_string:
        return content[offset : offset + length].decode(), offset + length

    is_map = marker < 0x90 or marker >= 0xDE
    item_count = 2 * length if is_map else length
    items = []
    for _ in range(item_count):
        item, offset = unpack(content, offset)
        items.append(item)

    if is_map:  # keys and values alternate
        return dict(zip(items[::2], items[1::2], strict=True)), offset
    return items, offset


def _unpack_number(number_format: str, content: bytes, offset: int) -> tuple[Any, int]:
    """Decode the number at ``offset``. Return the number and its end offset."""
    (number,) = struct.unpack_from(number_format, content, offset)
    return number, offset + struct.calcsize(number_format)


def _pack_voters(names: list[str], *, bft: bool) -> bytes:
    """Return the msgpack encoding of ``[names, bft]``."""
    if len(names) < 16:
        array_header = bytes([0x90 + len(names)])  # fixarray
    else:
        array_header = b"\xdc" + struct.pack(">H", len(names))  # array 16

    strings = []
    for name in names:
        encoded = name.encode()
        if len(encoded) < 32:
            string_header = bytes([0xA0 + len(encoded)])  # fixstr
        else:
            string_header = bytes([0xD9, len(encoded)])  # str 8
        strings.append(string_header + encoded)

    pair_header = b"\x92"
    boolean = b"\xc3" if bft else b"\xc2"
    return pair_header + array_header + b"".join(strings) + boolean


def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> Json:
    """Reject a JSON object with a duplicate key: a person could read one value while this script uses the other."""
    fields = dict(pairs)
    require("duplicate key in a JSON object", ok=len(fields) == len(pairs))
    return fields


class JsonReader:
    """Reads a JSON document one value at a time, because a year of evidence need not fit in memory."""

    _SPACE = re.compile(r"[ \t\r\n]*")
    _MIN_READ_CHARS = 2**18
    _MAX_VALUE_CHARS = 2**28

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._text = ""
        self._position = 0
        self._decoder = json.JSONDecoder(object_pairs_hook=reject_duplicate_keys)

    def _read_more(self) -> bool:
        """Extend the buffer. Return False at the end of the file, or if the current value is too long."""
        rest = self._text[self._position :]
        more = ""
        if len(rest) < self._MAX_VALUE_CHARS:
            size = max(self._MIN_READ_CHARS, len(rest))
            more = self._stream.read(size)

        self._text = rest + more
        self._position = 0
        return bool(more)

    def peek(self) -> str:
        """Return the next character that is not white space; an empty string at the end."""
        while True:
            if space := self._SPACE.match(self._text, self._position):
                self._position = space.end()
            if self._position < len(self._text):
                return self._text[self._position]

            has_more = self._read_more()
            if not has_more:
                return ""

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

            has_more = self._read_more()
            require("the evidence file is incomplete, or is not valid JSON", ok=has_more)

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
            if key == "steps":
                header[key] = None
                for _ in reader.items("[", "]"):
                    yield reader.value()
            else:
                header[key] = reader.value()

        reader.expect("")  # the end of the file


def read_header(path: Path) -> Json:
    """Return the fields of an evidence file, without the steps."""
    header: Json = {}
    try:
        for _ in read_steps(path, header):
            pass
    except UnicodeError:
        raise VerificationError(f"{path} is not an evidence file") from None

    is_supported = header.get("format") == "p2pfl-node evidence 1" and "steps" in header
    require(f"{path}: unsupported file format", ok=is_supported)
    return header


def hash_fields(fields: Iterable[bytes]) -> bytes:
    """Return the SHA-256 hash of the fields' SHA-256 hashes."""
    hashes = [sha256(field).digest() for field in fields]
    return sha256(b"".join(hashes)).digest()


def digest_of(content: bytes) -> str:
    """Return the digest by which the log names a study, a version or a result."""
    return "sha256:" + sha256(content).hexdigest()


def fingerprint(fields: Iterable[bytes]) -> str:
    """Return a fingerprint as p2pfl-node prints it."""
    digest = hash_fields(fields)
    return digest[:_FINGERPRINT_BYTES].hex(sep=" ", bytes_per_sep=2)


def cluster_fingerprint(name: str, founders: dict[str, bytes], recovery: int) -> str:
    """Return the fingerprint of a cluster file, given the digest of each founder's record."""
    sorted_founders = sorted(founders.items())
    fields = [name.encode()]
    for founder, digest in sorted_founders:
        fields += [founder.encode(), digest]
    if recovery:
        fields.append(str(recovery).encode())
    return fingerprint(fields)


def _to_bytes(field: str | bytes) -> bytes:
    """Return the bytes of a binary field, which is in Base64 if it comes from JSON."""
    return b64decode(field) if isinstance(field, str) else field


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
        raw_key = raw["consensus_key"]
        raw_authorities = [anchor["root"], *anchor.get("intermediates", ())]

        consensus_key = _to_bytes(raw_key)
        authorities = tuple(_to_bytes(authority) for authority in raw_authorities)
        return cls(
            address=raw["address"],
            consensus_key=consensus_key,
            subject=anchor["subject"],
            authorities=authorities,
            accepts_shared_ca=raw.get("accepts_shared_ca", False),
        )

    @property
    def root_ca(self) -> bytes:
        """The certificate (DER) of the member's root CA."""
        return self.authorities[0]

    @property
    def digest(self) -> bytes:
        """A hash of the address, the consensus key and the anchor."""
        return hash_fields((self.address.encode(), self.consensus_key, self.subject.encode(), *self.authorities))

    def describe(self, name: str) -> str:
        """Return the name with the fingerprint of the member file."""
        member_fingerprint = fingerprint((name.encode(), self.digest))
        return f"{name} ({member_fingerprint})"


class Membership:
    """The members from log index ``since`` on.

    Attributes:
        names: the voters.
        bft: whether Byzantine fault tolerance is on.
        records: the record of each voter and learner, by name; empty with a shared CA.
        key: the hash by which a vote names its eligible signers and their keys.
    """

    def __init__(self, since: int, raw: list[Any]) -> None:
        voters, learners, bft = raw
        everyone = learners | voters
        self.since = since
        self.names = sorted(voters)
        self.bft = bool(bft)

        self.records: dict[str, Member] = {}
        for name, raw_record in everyone.items():
            if isinstance(raw_record, dict) and raw_record.get("anchor"):
                self.records[name] = Member.parse(raw_record)
        if self.records:
            all_have_anchors = self.records.keys() == everyone.keys()
            require(f"entry {since} is not a valid membership change", ok=self.bft and all_have_anchors)

        self.key = sha256(_pack_voters(self.names, bft=self.bft)).digest()
        if self.records:
            for name in self.names:
                record = self.records[name]
                self.key = hash_fields((self.key, record.digest, bytes([record.accepts_shared_ca])))

    def changes_from(self, old: "Membership") -> list[str]:
        """Describe each difference in the voters. A valid change has exactly one difference."""
        changes = [f"{name} leaves" for name in old.names if name not in self.names]
        changes += [f"{name} joins" for name in self.names if name not in old.names]
        if self.bft != old.bft:
            changes.append("BFT mode begins")

        if not self.records:
            return changes
        if not old.records:
            return [*changes, "the members move to their own trust anchors"]

        remaining_voters = [name for name in self.names if name in old.names]
        for name in remaining_voters:
            before = old.records[name]
            after = self.records[name]
            if before == after:
                continue

            only_flag_differs = before._replace(accepts_shared_ca=after.accepts_shared_ca) == after
            if before.subject != after.subject or before.root_ca != after.root_ca:
                changes.append(f"{name} gets a new trust anchor")
            elif only_flag_differs:
                changes.append(f"{name} retires the shared CA")
            else:
                changes.append(f"{name} updates its record")
        return changes


def decode_vote(qc: Json) -> Any:
    """Return the vote that a quorum certificate (QC) certifies. The file has the vote under the key "claim".

    A well-formed vote is ``[phase, voters_key, point, term, candidate]``, where the log point is ``[term, index, chain
    hash]``. The last two fields are unset in a prepare or commit vote.
    """
    vote, _ = unpack(b64decode(qc["claim"]))
    return vote


class Segment:
    """Consecutive log entries (some redacted to hashes) and the commit QC of the last entry.

    The constructor verifies the hash chain, and that each disclosed entry is of one of ``kinds``. It does not verify
    the signatures.

    Attributes:
        disclosed: the index and decoded payload of each entry that is not redacted.
        voters_key: the ``Membership.key`` of the voter set that the commit QC names as its eligible signers.
        recovery: the number of disaster recoveries before the segment, according to the signed term.
    """

    def __init__(self, raw: Json, *kinds: str) -> None:
        index = raw["before"]["index"]
        chain = bytes.fromhex(raw["before"]["chain"])
        self.raw = raw
        self.prev_index = index
        self.disclosed: list[tuple[int, Any]] = []

        is_well_formed = len(chain) == _HASH_BYTES
        for raw_entry in raw["entries"]:
            content = b64decode(raw_entry.get("entry", ""))
            if content:
                digest = sha256(content).digest()
            else:
                digest = bytes.fromhex(raw_entry["hash"])
            if len(digest) != _HASH_BYTES:
                is_well_formed = False

            index = index + 1
            chain = sha256(chain + digest).digest()
            if not content:
                continue

            entry, _ = unpack(content)
            entry_index, _term, entry_kind, data, _request = entry
            require(f"entry {index} is not of kind {kinds[0]}", ok=entry_kind in kinds)
            if entry_index != index:
                is_well_formed = False

            payload, _ = unpack(data)
            if entry_kind == "members":
                payload = Membership(since=index, raw=payload)
            self.disclosed.append((index, payload))

        phase, voters_key, point, *_ = decode_vote(raw)
        term, *signed_position = point
        commits_last_entry = phase == COMMIT and signed_position == [index, chain]
        require(f"entry {index} or an earlier one was modified", ok=is_well_formed and commits_last_entry)

        self.voters_key: bytes = voters_key
        self.last_index: int = index
        self.recovery: int = term // RECOVERY_TERM_STEP


class ClusterFile:
    """A cluster file: the founders and, in an export, the later changes of the voters."""

    def __init__(self, path: Path, content: bytes) -> None:
        try:
            raw = json.loads(content, object_pairs_hook=reject_duplicate_keys)
            is_supported = raw["format"] == "p2pfl-node cluster 1"
            self.name: str = raw["name"]
            founders = {name: Member.parse(record).digest for name, record in raw["founders"].items()}
            self.fingerprint = cluster_fingerprint(self.name, founders, raw.get("recovery", 0))

            self.changes: list[Segment] = []
            for encoded_change in raw.get("changes", ()):
                raw_segment = self._convert(b64decode(encoded_change))
                self.changes.append(Segment(raw_segment, "members"))
        except (ValueError, LookupError, TypeError, AttributeError, struct.error, VerificationError):
            is_supported = False

        require(f"{path} is neither an intact cluster file nor a CA certificate (PEM)", ok=is_supported)

    @staticmethod
    def _convert(change: bytes) -> Json:
        """Convert a certified change to the form that it has in an evidence file, with the signed bytes intact.

        The change is the msgpack array ``[tag, before, entry, later_hashes, commit_qc]``, and its commit QC is
        ``[tag, vote, signatures]``. Both arrays begin with a header of one byte.
        """
        _tag, point_start = unpack(change, offset=1)
        point, entry_start = unpack(change, point_start)
        _term, index, chain = point
        _entry, entry_end = unpack(change, entry_start)
        later_hashes, qc_start = unpack(change, entry_end)
        _tag, vote_start = unpack(change, qc_start + 1)
        _vote, vote_end = unpack(change, vote_start)

        before = {"index": index, "chain": chain.hex()}
        entries = [{"entry": b64encode(change[entry_start:entry_end])}]
        entries += [{"hash": digest.hex()} for digest in later_hashes]
        signatures, _ = unpack(change, vote_end)
        return {
            "before": before,
            "entries": entries,
            "claim": b64encode(change[vote_start:vote_end]),
            "signatures": {name: b64encode(signature) for name, signature in signatures.items()},
        }

    def agrees_with(self, changes: list[Segment]) -> bool:
        """Return whether this file and a voter history have the same changes, up to the end of the shorter list."""
        for own_change, other_change in zip(self.changes, changes, strict=False):
            _, own = own_change.disclosed[0]
            _, other = other_change.disclosed[0]
            if own.since != other.since or own.key != other.key:
                return False
        return True


# --- keys and voters --------------------------------------------------------------------------------------------------


def has_issued(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return whether a CA has signed a certificate."""
    with suppress(ValueError, TypeError, InvalidSignature):
        certificate.verify_directly_issued_by(ca)
        return True
    return False


def is_ca(certificate: x509.Certificate) -> bool:
    """Return whether a certificate belongs to a CA."""
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.BasicConstraints) and extension.value.ca:
            return True
    return False


class KeyRing:
    """The auditor's cluster files, shared CAs and CRLs, and the node certificates that those CAs have issued.

    A key's deadline is the Unix time at which its certificate expires. The deadline is -inf if the certificate is
    revoked, and inf if the key has no certificate.

    Attributes:
        root: None if the auditor has no root of trust.
    """

    def __init__(self, cluster: str, paths: Iterable[Path], root: RootOfTrust | None) -> None:
        self.cluster = cluster
        self.shared_cas: list[x509.Certificate] = []
        self.cluster_files: list[ClusterFile] = []
        for path in paths:
            content = path.read_bytes()
            if b"-----BEGIN CERTIFICATE-----" in content:
                self.shared_cas += x509.load_pem_x509_certificates(content)
            else:
                file = ClusterFile(path, content)
                self.cluster_files.append(file)
                require(f"{path} is of the cluster {file.name}, but the evidence of {cluster}", ok=file.name == cluster)

        self.root = root
        if root is None and self.cluster_files:
            self.root = RootOfTrust()

        self._crls: list[tuple[Path, x509.CertificateRevocationList]] = []
        if root is not None:
            knows_founders = bool(root.founders or self.cluster_files)
            require("--revoked and --allow-majority need --founders or a cluster file", ok=knows_founders)
            for path in root.revoked:
                self._crls += [(path, crl) for crl in self._read_crls(path)]

        self._revoked: dict[x509.Certificate, set[int]] = {}
        self._keys: dict[str, list[tuple[Any, float]]] = {}
        self._consensus_keys: dict[bytes, EllipticCurvePublicKey] = {}

    @staticmethod
    def _read_crls(path: Path) -> list[x509.CertificateRevocationList]:
        content = path.read_bytes()
        pem_blocks = re.findall(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----", content, re.DOTALL)
        try:
            if pem_blocks:
                return [x509.load_pem_x509_crl(block) for block in pem_blocks]
            return [x509.load_der_x509_crl(content)]
        except ValueError:
            raise VerificationError(f"{path} is not a revocation list") from None

    @staticmethod
    def _has_signed(ca: Any, crl: x509.CertificateRevocationList) -> bool:
        return crl.issuer == ca.subject and crl.is_signature_valid(ca.public_key())

    def verify_crls(self, members: Iterable[Member]) -> None:
        """Raise VerificationError for a CRL that neither a shared CA nor a CA of these members has signed."""
        member_cas: set[bytes] = set()
        for member in members:
            member_cas.update(member.authorities)

        for path, crl in self._crls:
            authorities = self.shared_cas + [x509.load_der_x509_certificate(der) for der in member_cas]
            is_signed = any(self._has_signed(ca, crl) for ca in authorities)
            require(f"{path} is not signed by this CA, nor by the CA of a member", ok=is_signed)

    def _revoked_serials(self, ca: x509.Certificate) -> set[int]:
        """Return the serial numbers in the CRLs that a CA has signed."""
        if ca not in self._revoked:
            serials: set[int] = set()
            for _, crl in self._crls:
                if self._has_signed(ca, crl):
                    serials.update(revoked.serial_number for revoked in crl)
            self._revoked[ca] = serials
        return self._revoked[ca]

    def _deadline(self, chain: list[x509.Certificate]) -> float:
        """Return the deadline of the first certificate's key. Each later certificate has issued its predecessor."""
        for issued, ca in pairwise(chain):
            revoked_serials = self._revoked_serials(ca)
            if issued.serial_number in revoked_serials:
                return -math.inf
        return chain[0].not_valid_after_utc.timestamp()

    def add(self, der: bytes) -> None:
        """Add a certificate if a shared CA issued it to a node; ignore it otherwise."""
        certificate = x509.load_der_x509_certificate(der)
        for ca in self.shared_cas:
            if not has_issued(ca, certificate) or is_ca(certificate):
                continue

            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            (name,) = names.get_values_for_type(x509.DNSName)
            key = certificate.public_key()

            # A key with several certificates has the latest of their deadlines.
            deadline = self._deadline([certificate, ca])
            other_keys = []
            for known_key, known_deadline in self._keys.get(name, []):
                if known_key == key:
                    deadline = max(deadline, known_deadline)
                else:
                    other_keys.append((known_key, known_deadline))
            self._keys[name] = [(key, deadline), *other_keys]

    def _is_valid(self, key: Any, label: str, content: bytes, signature: bytes) -> bool:
        """Return whether the key has signed the content for this cluster, and for the purpose that ``label`` names."""
        with suppress(InvalidSignature, TypeError):
            key.verify(signature, self._signed_bytes(label, content), ECDSA(SHA256()))
            return True
        return False

    def _signed_bytes(self, label: str, content: bytes) -> bytes:
        return f"p2pfl-node/{label}/1\0{self.cluster}\0".encode() + content

    def _verify_shared(self, node: str, label: str, content: bytes, signature: bytes) -> float | None:
        """Return the deadline of the signing key; None unless a shared CA has certified that key for the node."""
        keys = self._keys.get(node, [])
        for position, (key, deadline) in enumerate(keys):
            if self._is_valid(key, label, content, signature):
                # The node's next signature is probably by the same key, so move the key to the front.
                del keys[position]
                keys.insert(0, (key, deadline))
                return deadline
        return None

    def verify_request(self, site: str, entry: Json, member: Member | None) -> float | None:
        """Return the deadline of the key that signed a request; None if the signature or its certificate is invalid.

        The trust anchor of ``member`` must certify the key. If ``member`` is None, a shared CA must certify the key.
        """
        label = _REQUEST_LABEL
        content = entry["content"]
        signature = entry["signature"]
        if member is None:
            self.add(entry["certificate"])
            return self._verify_shared(site, label, content, signature)

        certificate = x509.load_der_x509_certificate(entry["certificate"])
        authorities = [x509.load_der_x509_certificate(der) for der in member.authorities]
        chain = [certificate]
        for ca in reversed(authorities):
            if has_issued(ca, chain[-1]) and is_ca(ca):
                chain.append(ca)

        reaches_root_ca = len(chain) > 1 and chain[-1] == authorities[0]
        if not reaches_root_ca:
            return None
        if certificate.subject.rfc4514_string() != member.subject:
            return None
        if is_ca(certificate):
            return None
        if not self._is_valid(certificate.public_key(), label, content, signature):
            return None
        return self._deadline(chain)

    def signers(self, qc: Json, records: dict[str, Member]) -> dict[str, float]:
        """Return the nodes whose signatures in a quorum certificate are valid, each with its key's deadline.

        The keys come from ``records``. If ``records`` is empty, they come from the certificates of the shared CAs.
        """
        label = "consensus"
        vote = b64decode(qc["claim"])

        signers = {}
        for node, encoded_signature in qc["signatures"].items():
            signature = b64decode(encoded_signature)
            if node in records:
                key = self._load_consensus_key(records[node].consensus_key)
                if self._is_valid(key, label, vote, signature):
                    signers[node] = math.inf
            elif not records:
                deadline = self._verify_shared(node, label, vote, signature)
                if deadline is not None:
                    signers[node] = deadline
        return signers

    def _load_consensus_key(self, encoded: bytes) -> EllipticCurvePublicKey:
        if encoded not in self._consensus_keys:
            self._consensus_keys[encoded] = EllipticCurvePublicKey.from_encoded_point(SECP256R1(), encoded)
        return self._consensus_keys[encoded]


def describe_request(site: str, change: Json) -> str:
    """Describe a signed membership request."""
    node = change.get("node", site)
    record = change.get("record", {})
    member = node
    if record.get("anchor"):
        member = Member.parse(record).describe(node)

    admission = "replace" if change.get("replaces") else "add"
    actions = {
        "AddMember": f"add {node}",
        "AdmitMember": f"{admission} {member}",
        "RemoveMember": f"remove {node}",
        "UpdateMember": f"update {member}",
        "Promote": "become a voter",
        "Demote": "become a learner",
        "AcceptAnchors": "move to the members' own trust anchors",
    }
    action = actions[change["type"]]

    if change.get("wanted", True):
        return f"{site} asked to {action}"
    return f"{site} withdrew its request to {action}"


class Expiry(NamedTuple):
    """How long the signatures of a quorum certificate can be relied on.

    Attributes:
        deadline: the Unix time after which too many of the keys had expired; -inf if too many are revoked.
        message: the error to report for an entry after the deadline.
    """

    deadline: float
    message: str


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
        self._keys = keys

        # If the only voter recovers, ``raw`` has the segments from both before and after the recovery.
        segments = (Segment(raw_change, "members") for raw_change in raw["changes"])
        changes = [segment for segment in segments if segment.recovery == recovery]

        raw_first, _ = unpack(b64decode(raw["first"]))
        self.first = Membership(since=0, raw=raw_first)
        voter_sets = [self.first]
        for change in changes:
            [(_, membership)] = change.disclosed
            voter_sets.append(membership)

        self._trusts_shared_ca = self._begins_under_trusted_ca()
        self._missing_root_message = self._describe_missing_root(voter_sets[-1], recovery)

        # A cluster file begins with the first voter set whose members have their own trust anchors.
        anchored_positions = [position for position, voters in enumerate(voter_sets) if voters.records]
        start = min(anchored_positions, default=len(changes))
        self.file: ClusterFile | None = None
        if anchored_positions:
            self.file = self._find_file(voter_sets[start], changes[start:], recovery)
        if self.file:
            # Add the cluster file's later changes. Otherwise evidence could omit them, and so revive retired keys.
            shown_changes = len(changes) - start
            changes += self.file.changes[shown_changes:]

        if self._trusts_shared_ca:
            start = 0
        self.last_shared = 0
        self.chain = [voter_sets[start]]
        self.at(voter_sets[start].since)  # raises UnanchoredError unless the root of trust covers this voter set
        for change in changes[start:]:
            self._add_change(change)

        self.requests: dict[int, str] = {}
        self._memberships = list(self.chain)
        for raw_segment in raw.get("requests", ()):
            segment = Segment(raw_segment, "data", "members")
            if segment.recovery == recovery:
                self._add_requests(segment)

    def _begins_under_trusted_ca(self) -> bool:
        """Return whether the first voters use a shared CA, and the auditor has given a CA and accepts these voters."""
        if self.first.records or not self._keys.shared_cas:
            return False

        root = self._keys.root
        if root is None:
            return True
        return any(set(founders) == set(self.first.names) for founders in root.founders)

    def _describe_missing_root(self, last_voters: Membership, recovery: int) -> str:
        """Return the error for an entry from the time of a shared CA that the root of trust does not cover."""
        if last_voters.records:
            message = (
                "the study began before the members moved to their own trust anchors, so it needs the old root of "
                "trust as well: --trust ca.pem --founders A,B,C, with the first members under the shared CA"
            )
        else:
            message = (
                f"a voter history starts with {', '.join(self.first.names)}, which does not match --founders; "
                "the cluster had a shared CA, so the root of trust is its ca.pem and --founders"
            )

        if recovery:
            message += f". Repeat --founders with the member that began recovery {recovery}"
        return message

    def _find_file(self, founders: Membership, changes: list[Segment], recovery: int) -> ClusterFile | None:
        """Return the auditor's latest cluster file of this history, or None.

        The file is optional if the auditor has given no root of trust, or trusts the shared CA under which the history
        begins. Otherwise a missing file raises UnanchoredError.
        """
        records = {name: founders.records[name] for name in founders.names}
        if any(record.accepts_shared_ca for record in records.values()):
            event = "the migration"
            # The members created this file when they moved from a shared CA to their own trust anchors. Its
            # fingerprint does not include the number of disaster recoveries before that move.
            recovery = 0
        elif recovery:
            event = f"recovery {recovery}"
        else:
            event = "the founding"

        digests = {name: record.digest for name, record in records.items()}
        expected = cluster_fingerprint(self._keys.cluster, digests, recovery)
        same_founders = [file for file in self._keys.cluster_files if file.fingerprint == expected]
        agreeing = [file for file in same_founders if file.agrees_with(changes)]

        if self._keys.root is not None and not self._trusts_shared_ca:
            subject = f"the cluster file of {event} by {', '.join(records)}"
            message = (
                f"{subject} is missing; the evidence claims the fingerprint {expected}. Obtain that file "
                "independently, and add it with --trust. If the members do not know it, the evidence is forged"
            )
            require(message, ok=len(same_founders) > 0, error=UnanchoredError)
            require(f"{subject} has other membership changes than the evidence", ok=agreeing, error=UnanchoredError)

        return max(agreeing, key=lambda file: len(file.changes), default=None)

    def _add_change(self, change: Segment) -> None:
        """Verify a change of the voters, and append the new voter set to the chain."""
        old = self.chain[-1]
        [(index, new)] = change.disclosed
        require(f"entry {index}: the membership changes are out of order", ok=index > old.since)

        message = f"entry {index} is not a valid membership change"
        require(message, ok=len(new.changes_from(old)) == 1)
        # Neither BFT mode nor the members' own trust anchors can be given up.
        if old.bft:
            require(message, ok=new.bft)
        if old.records:
            require(message, ok=new.records)

        expiry = self._verify_quorum(change, [old], bft=new.bft)
        require(expiry.message, ok=expiry.deadline > 0)  # membership entries have no timestamp: only revocation counts
        self.chain.append(new)

    def _add_requests(self, segment: Segment) -> None:
        """Verify and record membership requests, and changes of learners: a learner's anchor may be in no voter set."""
        try:
            expiry = self.verify(segment)
            require(expiry.message, ok=expiry.deadline > 0)
        except VerificationError:
            anchored_keys = [voters.key for voters in self.chain if voters.records]
            if segment.voters_key in anchored_keys:
                raise
            # The segment may be signed under a shared CA that the auditor has not given. An audit of a later study
            # does not need that CA, so the segment is skipped.
            return

        for index, entry in segment.disclosed:
            if isinstance(entry, Membership):
                self._memberships.append(entry)
                self._memberships.sort(key=lambda membership: membership.since)
                continue

            with suppress(VerificationError):  # a request is not reported if its CA or its learner's anchor is unknown
                request, deadline = self.verify_request(index, entry)
                description = describe_request(request["by"], request["change"])
                if deadline < 0:
                    description += " (its certificate has been revoked)"
                self.requests[index] = description

    def _sets_until(self, index: int) -> list[Membership]:
        """Return the voter sets up to a log index. Raises UnanchoredError unless the root of trust covers the index."""
        voter_sets = [voters for voters in self.chain if voters.since <= index]
        require(self._missing_root_message, ok=voter_sets, error=UnanchoredError)
        uses_shared_ca = not voter_sets[-1].records
        if uses_shared_ca:
            require(self._missing_root_message, ok=self._trusts_shared_ca, error=UnanchoredError)
        return voter_sets

    def at(self, index: int) -> Membership:
        """Return the voter set at a log index."""
        return self._sets_until(index)[-1]

    def verify(self, segment: Segment) -> Expiry:
        """Raise VerificationError unless a quorum has signed the segment's commit QC. Return when the QC expires."""
        # A node may sign before it learns that the latest change is committed.
        candidates = self._sets_until(segment.last_index)[-2:]
        latest = candidates[-1]

        lacks_previous_set = len(candidates) == 1 and latest.since != 0
        if lacks_previous_set and not self._trusts_shared_ca:
            require(self._missing_root_message, ok=latest.key == segment.voters_key, error=UnanchoredError)
        return self._verify_quorum(segment, candidates, bft=latest.bft)

    def _verify_quorum(self, segment: Segment, candidates: list[Membership], *, bft: bool) -> Expiry:
        """Verify that a quorum of one of the candidate voter sets has signed the segment's commit QC."""
        entry = f"entry {segment.last_index}"
        matching = [candidate for candidate in candidates if candidate.key == segment.voters_key]
        require(f"{entry} is signed for a voter set that was not in effect at that entry", ok=matching)
        voters = matching[-1].names
        records = matching[-1].records

        all_signers = self._keys.signers(segment.raw, records)
        signers = {node: deadline for node, deadline in all_signers.items() if node in voters}
        max_faulty = (len(voters) - 1) // 3
        has_majority = len(signers) > len(voters) // 2
        has_bft_quorum = len(signers) > (len(voters) + max_faulty) // 2
        has_quorum = has_bft_quorum if bft else has_majority

        message = f"{entry}: only {len(signers)} of {len(voters)} signatures are valid"
        if not records:
            message += _OTHER_CA_REMEDY
        require(message, ok=has_quorum)

        if not records:
            self.last_shared = max(self.last_shared, segment.last_index)
        root = self._keys.root
        if root is None or records:
            return Expiry(deadline=math.inf, message="")

        # Only the auditor may lower the quorum: the BFT flag of the initial voter set is not signed.
        if not root.allow_majority:
            require(f"{message}; if version 0.1 founded this cluster, pass --allow-majority", ok=has_bft_quorum)

        # A revoked or expired key may be in anyone's hands. Any max_faulty + 1 valid keys include an honest one.
        latest_first = sorted(signers.values(), reverse=True)
        deadline = latest_first[max_faulty]
        stale = sorted(node for node, key_deadline in signers.items() if key_deadline <= deadline)
        return Expiry(deadline=deadline, message=f"{entry}: the keys of {', '.join(stale)} are revoked, or had expired")

    def verify_request(self, index: int, entry: Json) -> tuple[Json, float]:
        """Verify a request with the anchor or shared CA at its index. Return the request and its key's deadline."""
        request, _ = unpack(entry["content"])
        voters = self.at(index)
        site = request["by"]

        members: list[Member | None] = [voters.records.get(site)]  # None stands for the shared CA
        if voters.records and site not in voters.names:
            members = list(self._learner_records(site, index))

        # A member may sign the update of its record under its new intermediate CAs, if they lead to its old root CA.
        change = request["change"]
        if change["type"] == "UpdateMember" and change["record"].get("anchor"):
            new_anchor = change["record"]["anchor"]
            old_records = [member for member in members if member is not None]
            for record in old_records:
                authorities = (record.root_ca, *new_anchor.get("intermediates", ()))
                members.append(record._replace(authorities=authorities))

        deadlines = []
        for member in members:
            deadline = self._keys.verify_request(site, entry, member)
            if deadline is not None:
                deadlines.append(deadline)

        remedy = "" if voters.records else _OTHER_CA_REMEDY
        require(f"entry {index}: the signature of {site} is not valid{remedy}", ok=deadlines)
        return request, deadlines[0]

    def _learner_records(self, site: str, index: int) -> Iterator[Member]:
        """Yield a learner's record at a log index, and its next record: the file may lack the entry that added it."""
        earlier = [membership for membership in self._memberships if membership.since <= index]
        current = earlier[-1]
        if site in current.records:
            yield current.records[site]

        for membership in self._memberships:
            if membership.since > index and site in membership.records:
                yield membership.records[site]
                return

    @property
    def members(self) -> set[Member]:
        """The records of all members at any time."""
        records: set[Member] = set()
        for membership in self._memberships:
            records.update(membership.records.values())
        return records

    def __str__(self) -> str:
        """Describe the initial voters and each membership change."""
        parts = [", ".join(self.chain[0].names)]
        for old, new in pairwise(self.chain):
            change = new.changes_from(old)[0]
            parts.append(f"{change} at entry {new.since}")
        return "; ".join(parts)


class Step(NamedTuple):
    """One entry of a segment whose commit QC is verified.

    Attributes:
        position: the entry's log index.
        entry: the entry's payload; None if all entries of the segment are redacted.
        history: the voter history that has verified the segment.
        time: the earliest Unix time in the segment's disclosed entries; inf if no entry is disclosed.
        expiry: when the segment's commit QC expires.
    """

    position: int
    entry: Json | None
    history: VoterHistory
    time: float
    expiry: Expiry


class EvidenceFile:
    """One member's evidence file.

    Attributes:
        histories: the voter histories that the steps need, by position in the file and by recovery. The auditor need
            not trust the founders of the file's other histories.
    """

    def __init__(self, path: Path, header: Json, keys: KeyRing) -> None:
        self._path = path
        self._header = header
        self._keys = keys
        self.histories: dict[tuple[int, int], VoterHistory] = {}
        for certificate in header["certificates"]:
            keys.add(b64decode(certificate))

    def _history(self, number: int, recovery: int) -> VoterHistory:
        """Return the voter history at position ``number`` in the file. The first call verifies the history."""
        if (number, recovery) not in self.histories:
            history = VoterHistory(self._keys, self._header["histories"][number], recovery)
            had_anchors = any(earlier.chain[-1].records for earlier in self.histories.values())
            if had_anchors:
                require("a shared CA follows the members' own trust anchors", ok=history.first.records)
            self.histories[number, recovery] = history
        return self.histories[number, recovery]

    def steps(self) -> Iterator[Step]:
        """Verify and yield the study's entries in log order."""
        last_index = 0
        history_number = 0
        recovery = 0
        for raw in read_steps(self._path, header={}):
            segment = Segment(raw, "data")
            message = f"entry {segment.last_index} is out of order"
            require(message, ok=last_index <= segment.prev_index)
            require(message, ok=history_number <= raw["history"])
            require(message, ok=recovery <= segment.recovery)

            last_index = segment.last_index
            history_number = raw["history"]
            recovery = segment.recovery
            history = self._history(history_number, recovery)
            expiry = history.verify(segment)

            # A request has its time in "at", and a model in "committed_at".
            times = (entry.get("at", entry.get("committed_at", 0)) for _, entry in segment.disclosed)
            time = min(times, default=math.inf)
            for index, entry in segment.disclosed:
                yield Step(position=index, entry=entry, history=history, time=time, expiry=expiry)
            if not segment.disclosed:
                yield Step(position=last_index, entry=None, history=history, time=time, expiry=expiry)

    def describe_recoveries(self) -> Iterator[str]:
        """Yield a line for each break in the chain of quorums. Call this method after ``steps``."""
        for (number, recovery), history in self.histories.items():
            founders = history.chain[0].names
            is_founding = number == 0 and recovery == 0
            if len(founders) == 1 and not is_founding:
                yield f"RECOVERY by {founders[0]} alone, a break in the chain of quorums (recovery {recovery})"


# --- the study --------------------------------------------------------------------------------------------------------


class Lineage:
    """Verifies that each model version is based on its predecessor, and keeps only what the report needs.

    Release 0.2 discarded old versions. A gap is therefore accepted if ``retained`` consecutive versions of protocol 1
    follow it.

    Attributes:
        first, last: the ends of the last run of consecutive versions; empty before any version is added.
        versions_by_digest: for each of ``digests``, the last version with that digest, and whether it is signed.
    """

    def __init__(self, unsigned: list[Json], retained: int, digests: Collection[str]) -> None:
        self._unsigned = sorted(unsigned, key=self._order, reverse=True)
        self._retained = retained
        self._digests = digests
        self._gaps: list[str] = []
        self._protocol_1_run = 0
        self.first: Json = {}
        self.last: Json = {}
        self.last_signed: Json = {}
        self.versions_by_digest: dict[str, tuple[int, bool]] = {}

    @staticmethod
    def _order(model: Json) -> tuple[int, bool]:
        """Return a sort key. A final evaluation ("is_tally") follows the version that it evaluates."""
        return model["version"], model.get("is_tally", False)

    def add(self, model: Json) -> None:
        """Add the next signed version, after the unsigned versions that precede it."""
        # Unsigned versions may only precede the first signed version, or fill a gap at a disaster recovery.
        earlier = self.last_signed
        may_fill = True
        if earlier:
            earlier_recovery = earlier["term"] // RECOVERY_TERM_STEP
            recovery = model["term"] // RECOVERY_TERM_STEP
            may_fill = earlier_recovery != recovery

        while self._unsigned and self._order(self._unsigned[-1]) <= self._order(model):
            require(f"version {model['version']} does not follow version {earlier.get('version')}", ok=may_fill)
            oldest_unsigned = self._unsigned.pop()
            self._append(oldest_unsigned, is_signed=False)

        self._append(model, is_signed=True)
        self.last_signed = model

    def _append(self, model: Json, *, is_signed: bool) -> None:
        version = model["version"]
        if not self.last:
            self.first = model
            is_initial_model = model["base"] is None and version == 0
            if not is_initial_model:
                first_known = version or "the first evaluation"
                self._gaps.append(f"the versions before {first_known} are missing")
        elif not self._follows_last(model):
            self._record_gap(model)
            self.first = model
            self._protocol_1_run = 0

        is_protocol_1 = "study_digest" not in model
        if is_protocol_1:
            self._protocol_1_run += 1
        if self._protocol_1_run >= self._retained:
            self._gaps.clear()
        del self._gaps[_MAX_REPORTED_GAPS:]

        self.last = model
        if model["digest"] in self._digests:
            self.versions_by_digest[model["digest"]] = version, is_signed

    def _follows_last(self, model: Json) -> bool:
        """Return whether a model is based on the last version, and is its successor or its final evaluation."""
        increment = model["version"] - self.last["version"]
        link = (increment, model["base"])

        expected_increment = 0 if model.get("is_tally") else 1
        expected_link = (expected_increment, self.last["digest"])
        return link == expected_link

    def _record_gap(self, model: Json) -> None:
        """Record the versions that are missing before a model. Raises VerificationError if it is a fork instead."""
        previous = self.last["version"]
        message = f"version {model['version']} does not follow version {previous}"

        last_missing = model["version"] - 1
        last_missing += model.get("is_tally", False)  # adds 1 for a final evaluation, whose own version is missing too
        require(f"{message}; ask other members", ok=last_missing > previous)
        self._gaps.append(f"{message}: versions {previous + 1} to {last_missing} are missing")

    def finish(self) -> None:
        """Raise VerificationError if versions are missing, or if unsigned versions follow the last signed version."""
        while self._unsigned:
            newest_unsigned = self._unsigned[0]
            require(f"version {newest_unsigned['version']} is not signed", ok=not self.last_signed)
            oldest_unsigned = self._unsigned.pop()
            self._append(oldest_unsigned, is_signed=False)

        message = "; ".join([*self._gaps, _MERGE_REMEDY])
        require(message, ok=not self._gaps)


def _without(fields: Json, keys: Collection[str]) -> Json:
    return {key: value for key, value in fields.items() if key not in keys}


def _encode(value: object) -> str:
    """Return a text that, unlike ``==``, tells true from 1."""
    return json.dumps(value, sort_keys=True)


def _has_bundled_script(study: Json) -> bool:
    return study["task"]["name"] == "script" and bool(study["task"].get("bundle"))


def _fixed_settings(study: Json) -> str:
    """Return the settings that all revisions of a study must share."""
    fixed = _without(study, ("description", "amends"))
    fixed["rounds"] = _without(study["rounds"], ("last", "validation_only"))
    fixed["privacy"] = _without(study["privacy"], ("sites",))
    if _has_bundled_script(study):
        fixed["task"] = _without(study["task"], _AMENDABLE_TASK_KEYS)
        fixed["task"]["options"] = _without(study["task"]["options"], _AMENDABLE_OPTIONS)
        fixed["task"]["bundle"] = True
    return _encode(fixed)


def is_allowed_change(before: Json, after: Json) -> bool:
    """Return whether an amendment may replace these settings. It repeats ``appliance.protocol.amendment_rules``."""
    task = before["task"]
    if task.get("kind") == "analysis" or task["name"] == "flower" or before["privacy"]["epsilon"] is not None:
        return False
    if 0 in (before["rounds"]["last"], after["rounds"]["last"]):  # an evaluation
        return False
    if after["amends"].get("reset") and not _has_bundled_script(before):
        return False

    sites = after["privacy"].get("sites")
    if before["privacy"].get("sites") and not sites:
        return False
    validation_only = [site for site in before["rounds"].get("validation_only", ()) if not sites or site in sites]
    if after["rounds"].get("validation_only", []) != validation_only:
        return False
    return _fixed_settings(before) == _fixed_settings(after)


class Revision:
    """A study's settings, with the sites' signed decisions on them.

    Attributes:
        origin: how the settings came about, for the report.
        initial_models: the signed descriptions of the model. Only a file without a root of trust can have several.
        asked: the sites whose decisions an amendment waits for.
        decisions: each site's latest decision: approval (True) or refusal (False).
        recent_approvers: the sites that have approved at some time since the last version. A site's update may already
            be in the round during which it refuses.
        versions: the first and the last version that were committed with these settings; empty if none was.
    """

    def __init__(self, text: str, origin: str) -> None:
        self.text = text
        self.study = json.loads(text, object_pairs_hook=reject_duplicate_keys)
        self.digest = digest_of(text.encode())
        self.number: int = self.study.get("amends", {}).get("revision", 1)
        self.sites: list[str] = self.study.get("privacy", {}).get("sites", [])
        self.origin = origin
        self.is_withdrawal = False
        self.initial_models: list[Json] = []
        self.asked: Collection[str] = ()
        self.decisions: dict[str, bool] = {}
        self.ever_approved: set[str] = set()
        self.recent_approvers: set[str] = set()
        self.versions: tuple[int, ...] = ()

    def decide(self, site: str, *, approves: bool) -> None:
        """Record a site's approval or refusal."""
        if self.decisions.get(site):
            self.recent_approvers.add(site)
        self.decisions[site] = approves
        if approves:
            self.ever_approved.add(site)

    def restore(self, number: int, fate: str) -> "Revision":
        """Return these settings and decisions as a later revision, which follows the withdrawn one, ``number``."""
        origin = f"the settings of revision {self.number}, restored when revision {number} was {fate}"
        restored = Revision(self.text, origin)
        restored.number = number + 1
        restored.is_withdrawal = True
        restored.initial_models = self.initial_models
        restored.decisions = dict(self.decisions)
        restored.ever_approved = {site for site, approves in self.decisions.items() if approves}
        return restored

    def describe(self) -> str:
        """Describe the revision's digest, origin and decisions."""
        refusing = {site for site, approves in self.decisions.items() if not approves}
        if self.sites:
            refusing.intersection_update(self.sites)
        groups = {
            "approved by": self.ever_approved,
            "later left by": refusing & self.ever_approved,
            "refused by": refusing - self.ever_approved,
        }

        parts = [f"revision {self.number}: {self.digest}", self.origin]
        parts += [f"{verb} {', '.join(sorted(sites))}" for verb, sites in groups.items() if sites]
        return "; ".join(parts)


class RevisionChain:
    """Verifies a study's amendments, and follows which revision is in force.

    No entry marks the moment at which an amendment takes effect, because that depends on pauses and sums, which the
    file omits. An amendment is therefore pending here until a signed entry builds on it.

    Attributes:
        revisions: the settings that have been in force, oldest first.
        discarded: the amendments that were withdrawn or replaced before any version, each with its fate.
        refusing: the sites that have refused any revision at any time.
    """

    def __init__(self, study: str, amendments: Iterable[str]) -> None:
        self.revisions = [Revision(study, origin="as started")]
        self.pending: Revision | None = None
        self.discarded: list[tuple[Revision, str]] = []
        self.refusing: set[str] = set()

        # A signed request has the settings in msgpack, but their digest is that of the JSON text.
        self._texts = {text: json.loads(text, object_pairs_hook=reject_duplicate_keys) for text in amendments}
        self._digests = {self.current.digest}
        self._leaving: set[str] = set()
        self._final_digest = ""

    @property
    def current(self) -> Revision:
        """The latest revision that is known to be in force."""
        return self.revisions[-1]

    @property
    def has_amendments(self) -> bool:
        """Whether any amendment was proposed, even one without effect."""
        return len(self._digests) > 1

    def select(self, digest: str, subject: str, voters: Collection[str]) -> Revision:
        """Return the revision that an entry builds on. Raises VerificationError unless it can be in force."""
        pending = self.pending
        if pending is not None and digest == pending.digest:
            undecided = set(pending.asked).intersection(voters) - pending.decisions.keys() - self.refusing
            message = f"{subject}: the decision of {', '.join(sorted(undecided))} on revision {pending.number}"
            require(f"{message} is missing; {_MERGE_REMEDY}", ok=not undecided)
            self.revisions.append(pending)
            self.pending = None
            self._leaving.clear()

        self._require_known(digest, subject)
        require(f"{subject} belongs to a revision that was not in force", ok=digest == self.current.digest)
        return self.current

    def _require_known(self, digest: str, subject: str) -> None:
        message = f"{subject} belongs to another study of this name"
        if self._texts:
            message += f", or the signed amendment is missing before it; {_MERGE_REMEDY}"
        require(message, ok=digest in self._digests)

    def on_proposal(self, subject: str, site: str, change: Json, voters: Collection[str]) -> None:
        """Verify a signed amendment, and make it the pending one."""
        texts = [text for text, study in self._texts.items() if study == change["study"]]
        require(f"{subject}: the file lacks the settings of this amendment", ok=len(texts) == 1)
        amended = Revision(texts[0], origin=f"proposed by {site} in {subject}")
        amends = amended.study["amends"]
        require(f"{subject} belongs to another study", ok=amends["first"] == self.revisions[0].digest)

        current = self.select(amends["previous"], subject, voters)
        require(f"{subject}: the revisions are out of order", ok=amended.number > current.number)
        self._require_control(subject, site, voters, sites=current.sites)
        is_allowed = is_allowed_change(current.study, amended.study)
        require(f"{subject} changes a setting that no amendment may change", ok=is_allowed)
        model = _without(change["first"], _AMENDABLE_MODEL_KEYS)
        has_same_model = all(_without(initial, _AMENDABLE_MODEL_KEYS) == model for initial in current.initial_models)
        require(f"{subject} describes another model than the study's", ok=has_same_model)

        amended.initial_models = [change["first"]]
        amended.asked = amended.sites or [member for member in change["members"] if current.decisions.get(member)]
        for other, approves in current.decisions.items():
            if not approves and (not current.sites or other in current.sites):
                amended.decide(other, approves=False)
        amended.decide(site, approves=True)  # proposing an amendment implies approving it

        self._discard_pending(f"replaced in {subject}")
        self.pending = amended
        self._digests.add(amended.digest)

    def _require_control(self, subject: str, site: str, voters: Collection[str], sites: Collection[str]) -> None:
        """Reject a request from outside a study's sites, unless none of them is left to control the study."""
        controlling = set(sites).intersection(voters) - self.refusing
        may_control = site in sites or not controlling or self.current.study.get("trial")
        require(f"{subject}: {site} is not a site of the study, so it can't amend it", ok=may_control)

    def _discard_pending(self, fate: str) -> None:
        if self.pending is not None:
            self.discarded.append((self.pending, fate))
        self.pending = None
        self._leaving.clear()

    def on_request(self, subject: str, site: str, change: Json, voters: Collection[str]) -> None:
        """Verify and apply a signed request to apply or to withdraw an amendment."""
        digest = change["digest"]
        sites = self.current.sites
        if sites and self.pending is not None:  # it may be in force already
            sites = sites + self.pending.sites
        self._require_control(subject, site, voters, sites=sites)
        if change["to"] == "apply":
            self.select(digest, subject, voters)
            return

        fate = f"withdrawn by {site} in {subject}"
        self._final_digest = ""
        if self.pending is not None and digest == self.pending.digest:
            self._discard_pending(fate)
            return

        withdrawn = self.select(digest, subject, voters)
        is_amendment = len(self.revisions) > 1 and not withdrawn.is_withdrawal
        require(f"{subject} withdraws a revision that is no amendment", ok=is_amendment)
        self._discard_pending("dropped")
        if withdrawn.versions:
            self.revisions.append(self.revisions[-2].restore(withdrawn.number, fate))
        else:
            self.discarded.append((self.revisions.pop(), fate))

    def on_decision(self, subject: str, site: str, digest: str, *, approves: bool) -> Revision | None:
        """Record a decision, and return its revision. Nodes ignore one on outdated settings: it returns None."""
        self._require_known(digest, subject)
        pending = self.pending
        if pending is not None and digest == pending.digest:
            revision = pending
            self._leaving.discard(site)
        elif digest == self.current.digest:
            revision = self.current
        else:
            return None

        revision.decide(site, approves=approves)
        if approves:
            return revision

        self.refusing.add(site)
        if revision is not pending:  # the site leaves the study
            for earlier in self.revisions[:-1]:
                earlier.decide(site, approves=False)
            if pending is not None:
                pending.decisions.setdefault(site, False)
                self._leaving.add(site)
        return revision

    def on_version(self, name: str, model: Json) -> None:
        """Record a version of the current revision."""
        current = self.current
        if "study_digest" in model:
            message = f"{name} follows the final evaluation, although no amendment has extended the study"
            require(message, ok=current.digest != self._final_digest)
        if model.get("is_tally"):
            self._final_digest = current.digest
        else:
            self._final_digest = ""
            first_version = current.versions[0] if current.versions else model["version"]
            current.versions = first_version, model["version"]

        current.recent_approvers.clear()
        if self.pending is not None:
            # Only this version shows that the amendment was still pending, so that the refusals extended to it.
            for site in self._leaving:
                self.pending.decide(site, approves=False)
            self.pending.recent_approvers.clear()
        self._leaving.clear()

    def lines(self) -> Iterator[str]:
        """Yield a line for each revision and each amendment. A study without amendments has none."""
        if not self.has_amendments:
            return

        for revision in self.revisions:
            span = "no version"
            if revision.versions:
                span = f"versions {revision.versions[0]} to {revision.versions[1]}"
            yield f"{revision.describe()}; {span}"
        for revision, fate in self.discarded:
            yield f"without effect: a proposal for {revision.describe()}; {fate}"
        if self.pending is not None:
            yield f"without a version so far: {self.pending.describe()}"


class Audit:
    """Replays and verifies the signed entries of one study in log order.

    Attributes:
        study, digest: the study as it was started, and its digest.
        term_lines: a line for each signed note, and each approval or withdrawal of variants.
        first_index, last_index: the log indexes of the first and the last disclosed entry; 0 before any entry.
        entry_count: the number of disclosed entries.
        stale_signers: the sites that signed a request with a revoked or expired key, each with the key's deadline.
    """

    def __init__(self, chain: RevisionChain, lineage: Lineage, unsigned_decisions: Json, *, is_anchored: bool) -> None:
        self.chain = chain
        self.study = chain.current.study
        self.digest = chain.current.digest
        self.term_lines: list[str] = []
        self.first_index = 0
        self.last_index = 0
        self.entry_count = 0
        self.stale_signers: set[tuple[str, float]] = set()

        self._lineage = lineage
        self._is_anchored = is_anchored
        self._unsigned_decisions = unsigned_decisions

        # The error for each QC's deadline that every entry since that QC has exceeded.
        self._expired: dict[float, str] = {}
        self._last_entry: Json = {}
        self._is_trained = False
        self._initial_models = chain.current.initial_models
        self._data_states: dict[str, Json] = {}
        self._changed_after: dict[str, int] = {}
        self._seen_requests: set[bytes] = set()
        self._ever_approved: set[str] = set()
        self._has_terms: set[str] = set()

        self._sites: set[str] = set(self.study.get("privacy", {}).get("sites", ()))
        self._sums = 0
        self._summing_site = ""  # the starting site, until the sums of the study's script have given an initial model
        self._script_sums: list[Json] = []
        self._stop_reason = ""
        self._first_sites: set[str] = set()
        self._outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._trainers: set[str] = set()

    @property
    def decisions(self) -> dict[str, bool]:
        """Each site's latest signed decision on the current revision: approval (True) or refusal (False)."""
        return self.chain.current.decisions

    def confirms(self, site: str, *, approves: bool) -> bool:
        """Return whether a signed decision supports what the exporting node says about a site."""
        pending = self.chain.pending
        if self.decisions.get(site) == approves:
            return True
        return pending is not None and pending.decisions.get(site) == approves

    def add(self, step: Step) -> None:
        """Verify the next entry. Several files may supply the same entry."""
        self._expired.setdefault(step.expiry.deadline, step.expiry.message)
        if step.entry is not None:
            self._on_entry(step.position, step.entry, step.history)

        # A key counts as expired only if all later entries agree, so one leader's fast clock can't make it look so.
        self._expired = {deadline: message for deadline, message in self._expired.items() if deadline < step.time}
        self.stale_signers = {(site, deadline) for site, deadline in self.stale_signers if deadline < step.time}

    def finish(self) -> None:
        """Verify what only the whole study shows."""
        if self._expired:
            first_message = next(iter(self._expired.values()))
            raise VerificationError(printable(first_message))

        if self._is_anchored:
            require(f"the signed start of the study is missing; {_MERGE_REMEDY}", ok=self._initial_models)
            self._verify_budget()
        self._lineage.finish()

    def _on_entry(self, index: int, entry: Json, history: VoterHistory) -> None:
        if index == self.last_index:
            require(f"the files differ in entry {index}", ok=entry == self._last_entry)
            return

        if not self.first_index:
            self.first_index = index
        self.last_index = index
        self._last_entry = entry
        self.entry_count += 1

        if entry["type"] == "Demanded":  # the wire tag of a signed request
            request, deadline = history.verify_request(index, entry)
            request_type = request["change"]["type"]
            if request_type == "ReportData":
                self._on_data_report(index, request, deadline, voters=history.at(index).names)
            elif request_type in ("AmendStudy", "SetAmendment"):
                self._on_amendment(index, request, deadline, voters=history.at(index).names)
            elif request_type == "BeginTraining":
                self._on_training_start(index, request, deadline)
            else:
                self._on_request(index, request, deadline)
        else:
            require(f"entry {index} is neither a request nor a model", ok=entry["type"] == "GlobalModel")
            if self._summing_site:
                self._on_script_sum(index, entry)
            else:
                self._on_version(entry, voters=history.at(index).names)

    def _on_script_sum(self, index: int, model: Json) -> None:
        """Verify a version of the sums that precede the training of a script that calls ``federated_sum``."""
        require(f"entry {index} belongs to another study", ok=model.get("study_digest") == self.digest)
        if not model["updates"]:
            return

        require(f"entry {index} is no masked sum", ok=bool(model.get("roster")) and "question" in model)
        approvals = len(self._ever_approved)
        require(f"entry {index} sums more sites than have approved the study", ok=model["updates"] <= approvals)
        self._script_sums.append(model)

    def _on_training_start(self, index: int, request: Json, deadline: float) -> None:
        """Apply the initial model that the starting site has created from the totals of its script's sums."""
        change = request["change"]
        require(f"entry {index} belongs to another study", ok=change["digest"] == self.digest)
        if not self._is_anchored and not self._initial_models:
            return
        require(f"entry {index}: the study's signed start is missing; {_MERGE_REMEDY}", ok=self._summing_site)
        require(f"entry {index} is not signed by the starting site", ok=request["by"] == self._summing_site)

        sums = change["first"]["sums"]
        last = self._script_sums[-1] if self._script_sums else {}
        has_ended = last.get("digest") == sums["digest"] and last["question"].get("is_final")
        require(f"entry {index}: the signed sums of the script are missing; {_MERGE_REMEDY}", ok=has_ended)
        for site in sums["sites"]:
            require(f"entry {index}: the approval of {site} is missing", ok=site in self._ever_approved)
        has_same_sites = all(model["updates"] == len(sums["sites"]) for model in self._script_sums)
        require(f"entry {index}: a sum of the script is over other sites", ok=has_same_sites)

        self._initial_models[:] = [change["first"]]
        self._summing_site = ""
        self.stale_signers.add((request["by"], deadline))

    def script_sum_lines(self) -> Iterator[str]:
        """Yield what the study's script has summed before its loop."""
        for model in self._script_sums:
            if call := model["question"].get("call"):
                yield f"federated_sum over {model['updates']} sites: {call}"

        if self._summing_site and not self._stop_reason:
            yield "UNFINISHED: the sums of the script have given no initial model"
        elif self._initial_models and (sums := self._initial_models[0].get("sums")):
            yield f"the script has the totals of {', '.join(sums['sites'])}: {sums['digest']}"

    def _on_request(self, index: int, request: Json, deadline: float) -> None:
        """Apply a site's request to start, approve, refuse or stop the study. ``deadline`` belongs to its key."""
        site = request["by"]
        change = request["change"]
        is_start = change["type"] == "StartStudy" and change["study"] == self.study
        is_decision = change["type"] == "Decide" and change["study"] == self.study["name"]
        is_state_change = change["type"] == "Steer" and change["study"] == self.study["name"]
        if is_state_change and change.get("differing"):
            self._stop_reason = f"{site} stopped it, because these sites differ: {', '.join(change['differing'])}"
            return

        require(f"entry {index} belongs to another study", ok=is_start or is_decision)

        if request["request"] in self._seen_requests:
            return  # nodes ignore replayed requests too
        self._seen_requests.add(request["request"])

        # A second start, or a decision before the start, belongs to a deleted study with the same settings.
        if self._is_anchored:
            has_started = bool(self._initial_models)
            is_in_order = is_decision if has_started else is_start
            problem = f"entry {index}: the signed start of the study is missing before it, or duplicated"
            require(f"{problem}; {_MERGE_REMEDY}", ok=is_in_order)

        if is_start:
            self._initial_models.append(change["first"])
            self._first_sites = set(self._sites or change.get("members", ()))
            if self.study.get("task", {}).get("sums") and "sums" not in change["first"]:
                self._summing_site = site

        approves = is_start or change["approves"]  # starting a study implies approving it
        digest = self.digest if is_start else change["digest"]
        revision = self.chain.on_decision(f"entry {index}", site, digest, approves=approves)
        if revision is None:
            return

        self._record_terms(index, site, change, revision, approves=approves)
        is_in_running_analysis = self._sums > 0 and site in self._sites
        if approves:
            self._ever_approved.add(site)
        elif is_in_running_analysis and not self._stop_reason:
            self._stop_reason = f"{site} has withdrawn"

        self.stale_signers.add((site, deadline))  # ``add`` removes the pair again unless the deadline has passed

    def _on_amendment(self, index: int, request: Json, deadline: float, voters: list[str]) -> None:
        """Apply a site's request to propose, apply or withdraw an amendment. ``deadline`` belongs to its key."""
        site = request["by"]
        change = request["change"]
        subject = f"entry {index}"
        if request["request"] in self._seen_requests:
            return  # nodes ignore replayed requests too
        self._seen_requests.add(request["request"])

        if self._is_anchored:
            message = f"the signed start of the study is missing before {subject}; {_MERGE_REMEDY}"
            require(message, ok=self._initial_models)
        if change["type"] == "AmendStudy":
            self.chain.on_proposal(subject, site, change, voters)
        else:
            require(f"{subject} belongs to another study", ok=change["name"] == self.study["name"])
            self.chain.on_request(subject, site, change, voters)
        self.stale_signers.add((site, deadline))

    def _record_terms(self, index: int, site: str, change: Json, revision: Revision, *, approves: bool) -> None:
        """Describe a decision that has terms, or that follows a decision with terms."""
        terms = ""
        if "variant_of" in change:
            original = change["variant_of"]
            terms += f" as a variant of {original['study']} ({original['digest']})"
        if change.get("variants"):
            terms += f", and its variants up to a total of {change['variants']}"
            if "allowed_arguments" in change:
                terms += f", which may differ by the arguments {json.dumps(change['allowed_arguments'])}"
        elif "variants" in change:
            terms += ", but withdraws its approval of variants"
        if "allows_repeat" in change:
            terms += ", and allows a sum that differs from an earlier one by only this site"
        if "note" in change:
            terms += f", with the note {json.dumps(change['note'], ensure_ascii=False)}"

        if terms or site in self._has_terms:
            self._has_terms.add(site)
            verb = "approves" if approves else "refuses"
            # Several proposals can have the same number.
            subject = "the study" if revision.number == 1 else f"revision {revision.number} ({revision.digest})"
            self.term_lines.append(f"entry {index}: {site} {verb} {subject}{terms}")

    def _on_data_report(self, index: int, request: Json, deadline: float, voters: list[str]) -> None:
        """Apply a site's report on the state of its data. ``deadline`` belongs to its key."""
        site = request["by"]
        report = request["change"]
        self.chain.select(report["digest"], f"entry {index}", voters)

        previous = self._data_states.get(site, {})
        if report["state"].get("changes") != previous.get("changes"):
            self._changed_after[site] = self._lineage.last.get("version", 0)
        self._data_states[site] = report["state"]
        self.stale_signers.add((site, deadline))

    def data_lines(self) -> Iterator[str]:
        """Yield what the sites have reported about their data."""
        for site, state in sorted(self._data_states.items()):
            if site in self._changed_after:
                yield f"{site} reports that its data changed, last after version {self._changed_after[site]}"
            if state.get("differs_from_initial"):
                yield f"{site} reports that its rows differ from those of the initial model's training"
            if state.get("lacks_validation"):
                yield f"{site} reports too few validation rows for metrics"
            if unit := state.get("privacy_unit"):
                yield f"{site} reports that its epsilon is for each {unit}"
            if state.get("uses_fallback"):
                yield f"{site} reports that it used the split's fallback"
            if state.get("rows") == "split":
                yield f"{site} reports that it evaluated only its validation split"

    def _on_version(self, model: Json, voters: list[str]) -> None:
        name = f"version {model['version']}"
        require(f"{name} belongs to another study", ok=model["study"] == self.study["name"])
        revision = self.chain.select(model.get("study_digest", self.digest), name, voters)

        if self._initial_models or self._is_anchored:
            require(f"the signed start of the study is missing before {name}; {_MERGE_REMEDY}", ok=self._initial_models)
            matches_start = any(self._matches_initial_model(model, initial) for initial in revision.initial_models)
            require(f"{name} does not match the study's task or initial model", ok=matches_start)

        if model["updates"]:
            self._on_round(name, model, voters)
        self._lineage.add(model)

        # With secure aggregation, the first round only counts samples. So training begins after version 1 (True) with
        # secure aggregation, and after version 0 (False) without it.
        if model["updates"] and model["version"] > self._uses_secagg:
            self._is_trained = True
        self.chain.on_version(name, model)

    @property
    def _uses_secagg(self) -> bool:
        """Whether the study specifies secure aggregation."""
        exchange: str = self.study["privacy"]["exchange"]
        return exchange == "sum"

    @staticmethod
    def _matches_initial_model(model: Json, initial: Json) -> bool:
        """Return whether a version has the initial model's task and classes, and, for version 0, also its digest."""
        has_same_task = model.get("task", "") == initial["task"]
        has_same_classes = model.get("classes", 0) == initial["classes"]
        if has_same_task and has_same_classes:
            return bool(model["version"] > 0 or model["digest"] == initial["digest"])
        return False

    def _on_round(self, name: str, model: Json, voters: list[str]) -> None:
        """Verify how a version's updates were aggregated, and that their sites had approved the study."""
        has_cohort = bool(model.get("roster"))  # only a round with secure aggregation has a cohort
        message = f"{name} was not aggregated as the study specifies"
        if self._uses_secagg:
            require(message, ok=has_cohort)
        else:
            require(message, ok=not has_cohort)

        revision = self.chain.current
        approvals = self._unsigned_decisions | revision.decisions
        for site in revision.recent_approvers:
            approvals[site] = True

        absent = model.get("absent", {})
        study_sites = revision.sites or voters
        eligible = [voter for voter in voters if voter in study_sites]
        # A round that counts all sites of the study may have the update of one that was demoted before its commit.
        counted = study_sites if model["members"] == len(study_sites) else eligible
        present = [site for site in counted if site not in absent]
        unapproved = [site for site in present if not approvals.get(site)]

        # A demoted member is absent, but no voter. Any other count means that the membership changed in the round.
        # Before protocol 3, an analysis also counts the members outside privacy.sites.
        member_count = model["members"]
        eligible_or_absent = {*eligible, *absent}
        same_membership = member_count in (len(voters), len(eligible), len(eligible_or_absent))

        # Sealed updates are anonymous, so the leader can't always name the sites that sent none.
        unnamed = 0 if self._uses_secagg else len(present) - model["updates"]
        if same_membership and len(unapproved) > unnamed:
            require(f"{name}: the approval of {', '.join(unapproved)} is missing", ok=not unapproved)

        has_enough_approvals = model["updates"] <= len(revision.ever_approved)
        if self._is_anchored:
            require(f"{name} has more updates than there are sites that approved the study", ok=has_enough_approvals)

        if "question" in model:  # only the entries of an analysis have this field
            self._on_sum(name, model, sites=set(present), same_membership=same_membership)
        elif self._is_training_round(model):
            self._count_participation(model, eligible)

    def _on_sum(self, name: str, model: Json, sites: set[str], *, same_membership: bool) -> None:
        """Verify that a sum of an analysis is over the same sites as all its other sums, and count the sum.

        The round's ``sites`` are reliable only if the membership stayed the same during the round.
        """
        if same_membership and not self._sites:
            self._sites = sites

        if self._sites:
            message = f"{name} is a sum over other sites than those of the analysis"
            require(message, ok=model["updates"] == len(self._sites))
            if same_membership:
                require(message, ok=sites == self._sites)

        if not model["question"].get("is_final"):
            self._sums += 1

    def _is_training_round(self, model: Json) -> bool:
        """Return whether an entry with updates is neither the final evaluation nor the statistics round."""
        if model.get("is_tally") or not self._initial_models:
            return False

        initial = self._initial_models[0]
        has_statistics_round = bool(initial.get("columns")) or self._uses_secagg
        if not has_statistics_round:
            return True
        if model["base"] != initial["digest"]:
            return True

        # The result of the statistics round may equal the initial model, so check whether a round came before.
        previous = self._lineage.last
        return bool(previous.get("updates")) and "study_digest" in previous

    def _count_participation(self, model: Json, voters: list[str]) -> None:
        """Count a training round for its sites. An entry names the absent sites, but only counts the present sites."""
        absent = model.get("absent", {})
        revision = self.chain.current
        self._first_sites.update(revision.sites)
        validation_sites = revision.study.get("rounds", {}).get("validation_only", ())
        self._trainers.update({*voters, *absent}.difference(validation_sites))

        candidates = revision.ever_approved.intersection(voters).difference(absent)
        outcome = "unknown"
        if len(candidates) == model["updates"]:
            members_not_absent = model["members"] - len(absent)
            if model["updates"] >= members_not_absent:
                outcome = "present"
        for site in candidates:
            self._outcomes[site][outcome] += 1

        for site, reason in absent.items():
            # A member that was admitted later is a site from its first approval.
            was_admitted_later = bool(self._first_sites) and site not in self._first_sites
            if was_admitted_later and site not in self._ever_approved:
                continue

            has_refused = reason == "approval" and self.decisions.get(site) is False
            outcome = "refused" if has_refused else reason
            self._outcomes[site][outcome] += 1

    def participation_lines(self) -> Iterator[str]:
        """Yield for each site in how many of the signed training rounds it took part."""
        for site, counts in sorted(self._outcomes.items()):
            verb = "trained" if site in self._trainers else "evaluated"
            qualifier = "at least " if counts["unknown"] else ""
            noun = "round" if counts.total() == 1 else "rounds"
            line = f"participation: {site} {verb} in {qualifier}{counts['present']:,} of {counts.total():,} {noun}"

            missed = []
            for outcome, count in counts.most_common():
                if outcome not in ("present", "unknown"):
                    reason = ABSENCE_TEXTS.get(outcome, outcome)
                    missed.append(f"{count:,} ({reason})")

            if missed:
                line += f"; missed {', '.join(missed)}"
            if counts["unknown"]:
                line += f"; unknown for {counts['unknown']:,}"
            yield line

    def analysis_lines(self, results: set[str], label: str, *, is_withheld: bool) -> Iterator[str]:
        """Verify the results in the files, and yield how the study has ended if it is an analysis."""
        question = self._lineage.last.get("question", {})
        has_result = bool(question.get("is_final"))
        signed_digests = {question["digest"]} if has_result else set()
        result_digests = {digest_of(result.encode()) for result in results}
        has_only_digest = has_result and is_withheld and not results
        is_signed = has_only_digest or result_digests == signed_digests
        require("the result is missing, or is not the one that was signed", ok=is_signed)

        noun = "sum" if self._sums == 1 else "sums"
        sites = ", ".join(sorted(self._sites)) or "(none)"
        sums = f"{self._sums} {noun} over the sites {sites}"

        if has_result:
            yield f"{label}the result of {sums}: {question['digest']}"
            if has_only_digest:
                yield "WITHHELD: the file has only the result's digest, because its exact figures give small counts"
            if error := question.get("error"):
                yield f"FAILED: {error}"
        elif self._stop_reason:
            yield f"FAILED: {self._stop_reason}"
        elif self.study.get("task", {}).get("kind") == "analysis":
            yield f"UNFINISHED: no result after {sums}; it continues, was stopped, or has lost a site"

    def describe_epsilon(self, last: Json) -> str:
        """Describe the epsilon that the study has spent, with a caveat unless the file shows only built-in code."""
        epsilon = f"{last.get('epsilon', 0):g}"
        spent = f"epsilon spent: {epsilon}"
        if self.study.get("privacy", {}).get("epsilon") is None:
            return spent

        # This script runs without the package, so it repeats TaskSettings.has_built_in_fingerprint.
        task = self.study.get("task", {})
        has_built_in_name = task.get("name") in ("ann", "cnn", "tabular", "image-classification")
        fingerprint_pattern = re.escape(task.get("name", "")) + r" \S+ \([0-9a-f]{12}\)"
        is_built_in = has_built_in_name and re.fullmatch(fingerprint_pattern, last.get("task", "")) is not None
        has_own_code = bool(task.get("code") or task.get("bundle"))
        has_own_initial_model = bool(self.study.get("initial"))
        if is_built_in and not has_own_code and not has_own_initial_model:
            return spent
        if self.study["privacy"].get("mechanism") == "dp-sgd":  # privacy_lines says that this omits an initial model
            return f"{spent}, if the approved script follows the rules for DP-SGD"
        if task.get("name") == "script":  # no ledger counts it
            return f"epsilon: {epsilon}, as reported by the study's code"
        return f"{spent}, as reported by the study's code"

    def privacy_lines(self, last: Json) -> Iterator[str]:
        """Yield the reasons why the epsilon that the study has spent is not the guarantee of its models."""
        if self.study.get("privacy", {}).get("epsilon") is None:
            yield "privacy: this study does not use differential privacy, so an epsilon of 0 is no guarantee"
        elif initial := self.study.get("initial"):
            yield f"privacy: the epsilon omits the initial model ({initial}), whose guarantee is unknown from this file"
        if self.study.get("privacy", {}).get("epsilon") is not None:
            yield "privacy: the epsilon is for each row, except at sites that report another unit"
        if last.get("is_unaccounted"):
            yield "privacy: the guarantee is unknown: a site's epsilon was missing, too high, or may have fallen"

    def _verify_budget(self) -> None:
        """Verify that the reported epsilon fits the study's privacy budget, to expose models of a same-named study."""
        budget = self.study["privacy"]["epsilon"]
        if budget is not None and self._is_trained:
            spent = self._lineage.last_signed.get("epsilon", 0)
            message = f"the study has a privacy budget of epsilon {budget:g}, but its last version reports {spent:g}"
            require(message, ok=0 < spent <= budget * _BUDGET_TOLERANCE)


# --- the report -------------------------------------------------------------------------------------------------------


def _slot_and_value(vote: Any) -> Any:
    """Return the slot of a vote and the value voted for. An honest node signs only one value for each slot.

    In an election, the slot is the term, and the value is the candidate. In the other phases, the slot is the term and
    index of the log point, and the value is the chain hash. ``decode_vote`` describes the fields.
    """
    phase = vote[0]
    if phase == ELECTION:
        return vote[3:5]

    point = vote[2]
    return point[:2], point[2]


def _are_binding(votes: list[Any]) -> bool:
    """Return whether all votes bind their signers, which a pre-vote does not."""
    phases = [vote[0] for vote in votes]
    return all(phase in (ELECTION, PREPARE, COMMIT) for phase in phases)


def equivocations(pairs: list[list[Json]], keys: KeyRing, histories: list[VoterHistory]) -> Iterator[str]:
    """Verify each pair of conflicting quorum certificates, and yield a line that names the nodes that signed both."""
    records_by_key: dict[bytes, dict[str, Member]] = {}
    for history in histories:
        records_by_key |= {voters.key: voters.records for voters in history.chain if voters.records}

    for pair in pairs:
        votes = [decode_vote(qc) for qc in pair]
        first, second = map(_slot_and_value, votes)
        first_slot, first_value = first
        second_slot, second_value = second
        votes_disagree = first_slot == second_slot and first_value != second_value
        is_conflict = votes_disagree and _are_binding(votes)

        signer_sets = []
        has_unknown_voters = False
        for qc, vote in zip(pair, votes, strict=True):
            voters_key = vote[1]
            records = records_by_key.get(voters_key, {})
            signer_sets.append(set(keys.signers(qc, records)))
            if records_by_key and not records:
                has_unknown_voters = True
        equivocators = sorted(set.intersection(*signer_sets))

        message = "invalid equivocation proof: no node signed two conflicting votes"
        require(message, ok=is_conflict)
        if has_unknown_voters and not equivocators:
            yield "unsigned: a proof of equivocation is from a time that this root of trust does not cover"
            continue

        require(message, ok=equivocators)
        names = ", ".join(equivocators)
        yield f"EQUIVOCATION by nodes that are Byzantine or ran on an old copy of their state: {names}"


def reported_membership(reported: Json) -> Iterator[str]:
    """Yield the past changes and pending requests as the exporting node states them."""
    for state, key in (("done", "changes"), ("pending", "pending")):
        for change in reported.get(key, ()):
            words = [change["kind"], change["node"]]
            if change["fingerprint"]:
                words.append(f"({change['fingerprint']})")

            subject = " ".join(word for word in words if word)
            requesters = ", ".join(change["by"]) or "an unknown member"
            yield f"unsigned: {state}: {subject}, asked by {requesters}"


def assumptions(audit: Audit, root: RootOfTrust, histories: list[VoterHistory]) -> Iterator[str]:
    """Yield the assumptions that remain after successful verification."""
    voter_counts = []
    for history in histories:
        voter_counts += [len(voters.names) for voters in history.chain]
    min_voters = min(voter_counts)
    max_faulty = (min_voters - 1) // 3
    yield (
        "fewer than a third of the voters were faulty at any time, or have leaked their keys since; the smallest "
        f"voter set ({min_voters}) tolerates {max_faulty}"
    )

    last_shared = max(history.last_shared for history in histories)
    has_anchors = any(history.members for history in histories)
    if last_shared and has_anchors:
        yield f"no holder of the shared CA's key forged an entry up to {last_shared}"

    if root.allow_majority:
        yield "no voter was faulty before BFT mode began (--allow-majority)"
    if not root.revoked:
        yield "no key was revoked (--revoked was not given)"
    if stale := sorted({site for site, _ in audit.stale_signers}):
        yield f"{', '.join(stale)} really made the requests that are signed with revoked or expired keys"
    yield "the timestamps (used for key expiry) and epsilon are correct; members report them"

    spanned_entries = audit.last_index - audit.first_index + 1
    omitted = spanned_entries - audit.entry_count
    yield (
        f"no refusal, later version or other study of this name is withheld; the file ends at entry "
        f"{audit.last_index}, and omits {omitted} entries since entry {audit.first_index}. Compare other members' files"
    )


def _require_signed(sites: Json, versions: list[Json], root: RootOfTrust | None) -> list[str]:
    """Return a warning if there are unsigned decisions or versions. With a root of trust, raise UnanchoredError."""
    warning = f"UNSIGNED, so anyone could have modified it: {len(versions)} versions, decisions of {len(sites)} sites"
    if not sites and not versions:
        return []

    message = f"{warning}; {_MERGE_REMEDY}, or read it without --founders and without a cluster file"
    require(message, ok=root is None, error=UnanchoredError)
    return [warning]


def _membership_lines(files: list[EvidenceFile], keys: KeyRing, label: str) -> Iterator[str]:
    """Verify that the cluster files and CRLs fit the evidence, and yield the voters, recoveries and requests."""
    histories = []
    for file in files:
        histories += [history for _, history in sorted(file.histories.items())]

    used_cluster_files = [history.file for history in histories if history.file]
    if keys.cluster_files:
        require(
            "the evidence does not show the founders of the cluster file; give the root of trust of the study's time",
            ok=used_cluster_files,
            error=UnanchoredError,
        )
    keys.verify_crls(member for history in histories for member in history.members)

    for cluster_file in used_cluster_files:
        yield f"{label}the cluster file has the fingerprint {cluster_file.fingerprint}"
    for history in histories:
        if keys.root:
            yield f"{label}voters {history}"
        else:
            yield f"founding members, to be confirmed independently: {history}"
    for file in files:
        yield from file.describe_recoveries()

    requests: dict[int, str] = {}
    for history in histories:
        requests.update(history.requests)
    for index, description in sorted(requests.items()):
        yield f"{label}entry {index}: {description}"


def _decision_lines(decisions: dict[str, bool], chain: RevisionChain, label: str) -> Iterator[str]:
    scope = f" (decisions on revision {chain.current.number} only)" if chain.has_amendments else ""
    sorted_decisions = sorted(decisions.items())
    approved = [site for site, approves in sorted_decisions if approves]
    yield f"{label}approved by: {', '.join(approved)}{scope}"

    refused = [site for site, approves in sorted_decisions if not approves]
    if refused:
        yield f"{label}refused by: {', '.join(refused)}{scope}"


def _version_lines(audit: Audit, lineage: Lineage, label: str) -> Iterator[str]:
    """Yield the range of versions, the sites' participation and the privacy guarantee, if there is any version."""
    last = lineage.last
    if not last:
        return

    first_version = lineage.first["version"]
    committed_at = datetime.fromtimestamp(last["committed_at"], UTC)
    span = f"versions {first_version} to {last['version']}"
    epsilon = audit.describe_epsilon(last)
    yield f"{label}{span}, the last committed {committed_at:%Y-%m-%d %H:%M} UTC; {epsilon}"
    if first_version:
        yield f"MISSING: versions before {first_version}; release 0.2 kept only the latest ones, or they are withheld"

    yield from audit.participation_lines()
    yield from audit.privacy_lines(last)


def _digests_to_match(paths: list[Path], headers: list[Json], models: list[Path]) -> dict[str, str]:
    """Return the digest of each transcript of totals and of each model file, by its name in the report."""
    digests = {}
    for path, header in zip(paths, headers, strict=True):
        if "totals" in header:
            transcript = b64decode(header["totals"])
            digests[f"the transcript of totals in {path}"] = digest_of(transcript)

    for model in models:
        with model.open("rb") as stream:
            digests[str(model)] = "sha256:" + file_digest(stream, "sha256").hexdigest()
    return digests


def _match_lines(digests: dict[str, str], lineage: Lineage, label: str) -> Iterator[str]:
    """Verify that each digest belongs to a version of the study, and yield a line that names the version."""
    remedy = "only a file from model export --format committed is sure to have a version's bytes"
    for name, digest in digests.items():
        require(f"{name} is not a version of this study; {remedy}", ok=digest in lineage.versions_by_digest)
        version, is_signed = lineage.versions_by_digest[digest]
        caveat = "" if is_signed else ", UNSIGNED"
        yield f"{label}{name} is version {version}{caveat}"


def _trust_lines(audit: Audit, root: RootOfTrust | None, histories: list[VoterHistory]) -> Iterator[str]:
    """Yield the remaining assumptions or, without a root of trust, the warning that the file proves nothing."""
    if root:
        for assumption in assumptions(audit, root, histories):
            yield f"assumed: {assumption}"
        return

    has_anchors = any(history.members for history in histories)
    if has_anchors:
        remedy = "Give the cluster file"
    else:
        remedy = "Name the founding members with --founders"
    yield f"UNANCHORED: any single member could have forged all of this. {remedy}"


def _report_lines(
    paths: list[Path], trusted: list[Path], models: list[Path], retained: int, root: RootOfTrust | None
) -> Iterator[str]:
    """Verify the evidence files in ``paths``, and yield the report. The lines are valid only if no error follows."""
    headers = [read_header(path) for path in paths]
    evidence, *others = headers
    for path, other in zip(paths[1:], others, strict=True):
        is_same_study = other["cluster"] == evidence["cluster"] and other["study"] == evidence["study"]
        require(f"{path} is of another study", ok=is_same_study)
    keys = KeyRing(evidence["cluster"], trusted, root)

    # When files are merged, another file must supply what one file has only unsigned.
    unsigned_decisions: Json = {}
    unsigned_versions: list[Json] = []
    if not others:
        unsigned_decisions = evidence["unsigned"]["sites"]
        unsigned_versions = evidence["unsigned"]["versions"]
    _require_signed(unsigned_decisions, unsigned_versions, keys.root)

    digests = _digests_to_match(paths, headers, models)
    files = [EvidenceFile(path, header, keys) for path, header in zip(paths, headers, strict=True)]
    lineage = Lineage(unsigned_versions, retained, set(digests.values()))
    amendments = [text for header in headers for text in header.get("amendments", ())]
    chain = RevisionChain(evidence["study"], amendments)
    audit = Audit(chain, lineage, unsigned_decisions, is_anchored=keys.root is not None)

    steps_by_file = [file.steps() for file in files]
    for step in heapq.merge(*steps_by_file, key=lambda step: step.position):
        audit.add(step)
    audit.finish()

    unconfirmed_decisions = {}
    for site, approves in evidence["unsigned"]["sites"].items():
        if not audit.confirms(site, approves=approves):
            unconfirmed_decisions[site] = approves

    label = "verified: " if keys.root else ""
    yield f"{label}study {audit.study['name']} of the cluster {evidence['cluster']}: {audit.digest}"
    yield from dict.fromkeys(_membership_lines(files, keys, label))  # without the lines that merged files repeat
    yield from reported_membership(evidence.get("membership", {}))
    yield from _require_signed(unconfirmed_decisions, unsigned_versions, keys.root)
    yield from _decision_lines(audit.decisions | unconfirmed_decisions, chain, label)
    yield from (label + line for line in chain.lines())
    yield from (label + line for line in audit.term_lines)
    yield from audit.data_lines()
    yield from (label + line for line in audit.script_sum_lines())
    yield from _version_lines(audit, lineage, label)

    results = {header["result"] for header in headers if "result" in header}
    is_withheld = any(header.get("result_withheld") for header in headers)
    yield from audit.analysis_lines(results, label, is_withheld=is_withheld)

    histories = [history for file in files for history in file.histories.values()]
    conflicting_pairs = [pair for header in headers for pair in header["contradictions"]]
    yield from equivocations(conflicting_pairs, keys, histories)
    yield from _match_lines(digests, lineage, label)
    yield from _trust_lines(audit, keys.root, histories)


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
        ca_path: a cluster file, or the certificate of a shared CA, that the auditor trusts.
        retained: the number of consecutive versions of protocol 1 that must follow a gap in the lineage.
        trust: further trusted files, of the same kinds as ``ca_path``.
        merge: other members' evidence of the same study.
    """
    try:
        trusted = list(trust)
        if ca_path:
            trusted.insert(0, ca_path)

        lines = _report_lines(paths=[evidence, *merge], trusted=trusted, models=models, retained=retained, root=root)
        return [printable(line) for line in lines]
    except VerificationError:
        raise
    except OSError as error:
        raise VerificationError(f"can't read {error.filename}: {error.strerror}") from error
    except Exception as error:  # the file is untrusted, and the parsers raise many exception types
        raise VerificationError(repr(error)[:_MAX_ERROR_CHARS]) from error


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
        status = 1 if exit_request.code else 0  # only 0 and 1 are documented; argparse would exit with 2
        sys.exit(status)

    root = None
    if args.founders or args.revoked or args.allow_majority:
        root = RootOfTrust(founders=args.founders or (), revoked=args.revoked, allow_majority=args.allow_majority)

    try:
        lines = check(args.evidence, args.authority, args.models, root=root, trust=args.trust, merge=args.merge)
        sys.stdout.writelines(f"{line}\n" for line in lines)
    except VerificationError as error:
        sys.exit(f"WRONG: {error}")


if __name__ == "__main__":
    main()
