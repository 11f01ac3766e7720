"""Verifies an evidence file from "p2pfl-node evidence" offline. Needs only Python 3.11 and the cryptography package.

The root of trust is the CA certificate plus the names of the founding members. Obtain neither from the member that gave
you the file. With --founders, exit status 0 means that everything reported as verified chains back to that root.
Without it, 0 only means that the file is internally consistent: any single member can forge such a file.
"""

import argparse
import json
import struct
import sys
from base64 import b64decode
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256

Json = dict[str, Any]


class VerificationError(Exception):
    """The evidence is incomplete, differs from what was signed, or does not chain back to the root of trust."""


def require(message: str, *, ok: object) -> None:
    """Raise VerificationError with ``message`` unless ``ok`` is true."""
    if not ok:
        raise VerificationError(printable(message))


def printable(text: str) -> str:
    """Escape control characters, so that a name in the file can't inject a line into the output."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


class RootOfTrust(NamedTuple):
    """The facts that the auditor supplies and trusts, in addition to the CA certificate.

    Attributes:
        founders: the cluster's initial voter set, and the initial voter set after each disaster recovery.
        revoked: paths of the CA's CRLs (PEM).
        allow_majority: accept a simple majority as a quorum where the log says that Byzantine fault tolerance was off.
    """

    founders: Sequence[Collection[str]]
    revoked: Sequence[Path] = ()
    allow_majority: bool = False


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


def hash_voters(voters: list[str], *, bft: bool) -> bytes:
    """Return the hash that identifies a voter set in a signed vote."""
    count = bytes([0x90 + len(voters)]) if len(voters) < 16 else b"\xdc" + struct.pack(">H", len(voters))
    names = (name.encode() for name in sorted(voters))
    packed = b"".join((bytes([0xA0 + len(n)]) if len(n) < 32 else bytes([0xD9, len(n)])) + n for n in names)
    return sha256(b"\x92" + count + packed + (b"\xc3" if bft else b"\xc2")).digest()


def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> Json:
    """Reject a JSON object with a duplicate key: a person could read one value while this script uses the other."""
    require("duplicate key in a JSON object", ok=len(dict(pairs)) == len(pairs))
    return dict(pairs)


class KeyRing:
    """The node certificates issued by the CA, and the serial numbers that it has revoked."""

    def __init__(self, cluster: str, ca_path: Path, crl_paths: Sequence[Path]) -> None:
        self._cluster, self._ca_certificates = cluster, x509.load_pem_x509_certificates(ca_path.read_bytes())
        self._certificates: dict[str, dict[bytes, Any]] = {}
        self._revoked: set[int] = set()
        issuers: list[Any] = [each.public_key() for each in self._ca_certificates]
        for path in crl_paths:
            crl = x509.load_pem_x509_crl(path.read_bytes())
            require(f"{path} is not signed by this CA", ok=any(map(crl.is_signature_valid, issuers)))
            self._revoked |= {each.serial_number for each in crl}

    def add(self, der: bytes) -> None:
        """Add a certificate if the CA issued it to a node; ignore it otherwise."""
        certificate = x509.load_der_x509_certificate(der)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (name,) = names.get_values_for_type(x509.DNSName)
        is_node = not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        for ca in self._ca_certificates if is_node else ():
            with suppress(ValueError, InvalidSignature):
                certificate.verify_directly_issued_by(ca)
                self._certificates.setdefault(name, {})[der] = certificate

    def verify_signature(
        self, node: str, label: str, content: bytes, signature: bytes, at: float | None = None
    ) -> bool:
        """Verify a node's signature. Given a Unix time ``at``, its certificate must be unrevoked and unexpired then."""
        signed = f"p2pfl-node/{label}/1\0{self._cluster}\0".encode() + content
        for certificate in reversed(self._certificates.get(node, {}).values()):
            if at is None or (
                certificate.serial_number not in self._revoked and at <= certificate.not_valid_after_utc.timestamp()
            ):
                with suppress(InvalidSignature, TypeError):
                    certificate.public_key().verify(signature, signed, ECDSA(SHA256()))
                    return True
        return False

    def signers(self, qc: Json, at: float | None = None) -> set[str]:
        """Return the nodes with a valid signature on the vote (the key "claim") of a quorum certificate."""
        vote, signatures = b64decode(qc["claim"]), qc["signatures"].items()
        return {
            node for node, each in signatures if self.verify_signature(node, "consensus", vote, b64decode(each), at)
        }


class Segment:
    """Consecutive log entries (some redacted to hashes) and the commit certificate of the last one.

    The constructor verifies the hash chain, but not the signatures.

    Attributes:
        disclosed: the index and decoded payload of each entry that is not redacted.
        voters_hash: the hash of the voter set that the commit certificate names as its eligible signers.
    """

    def __init__(self, raw: Json, kind: str) -> None:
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
                require(f"entry {index} is not of kind {kind}", ok=entry_kind == kind)
                well_formed &= entry_index == index
                self.disclosed.append((index, unpack(data)[0]))
        phase, self.voters_hash, (_, *signed), *_ = unpack(b64decode(raw["claim"]))[0]
        # "sure" is the wire name of the commit phase.
        is_intact = well_formed and [phase, *signed] == ["sure", index, chain]
        require(f"entry {index} or an earlier one was modified", ok=is_intact)
        self.last_index: int = index


class VoterSet(NamedTuple):
    """The voters in effect from log index ``since``, and whether Byzantine fault tolerance (``bft``) is on."""

    since: int
    names: list[str]
    bft: bool


class VoterHistory:
    """The voters at each log index: a chain of valid membership changes, each signed by a quorum of the prior set."""

    def __init__(self, keys: KeyRing, raw: Json, root: RootOfTrust | None) -> None:
        self._keys, self._root = keys, root
        names, _, bft = unpack(b64decode(raw["first"]))[0]
        self.chain = [VoterSet(0, sorted(names), bool(bft))]
        message = f"a voter history starts with {', '.join(sorted(names))}, which does not match --founders"
        require(message, ok=root is None or set(names) in map(set, root.founders))
        for change in raw["changes"]:
            segment, old = Segment(change, "members"), self.chain[-1]
            ((index, (names, _, bft)),) = segment.disclosed
            require(f"entry {index}: the membership changes are out of order", ok=index > old.since)
            num_changes = len(set(old.names) ^ set(names)) + (bft != old.bft)
            require(f"entry {index} is not a valid membership change", ok=num_changes == 1 and bft >= old.bft)
            self._verify_quorum(segment, [old], bft=bft, at=0.0)  # membership entries have no timestamp
            self.chain.append(VoterSet(index, sorted(names), bft))

    def _sets_until(self, index: int) -> list[VoterSet]:
        return [each for each in self.chain if each.since <= index]

    def voters(self, index: int = 0) -> list[str]:
        """Return the voters at a log index."""
        return self._sets_until(index)[-1].names

    def verify(self, segment: Segment, at: float) -> None:
        """Raise VerificationError unless a quorum has signed the segment's commit certificate."""
        candidates = self._sets_until(segment.last_index)[
            -2:
        ]  # a node may sign before it learns that the latest change is committed
        self._verify_quorum(segment, candidates, bft=candidates[-1].bft, at=at)

    def _verify_quorum(self, segment: Segment, candidates: list[VoterSet], *, bft: bool, at: float) -> None:
        voters = {
            n for each in candidates if hash_voters(each.names, bft=each.bft) == segment.voters_hash for n in each.names
        }
        require(f"entry {segment.last_index} is signed for a voter set that was not in effect at that entry", ok=voters)
        max_faulty, signers = (len(voters) - 1) // 3, self._keys.signers(segment.raw) & voters
        message = f"entry {segment.last_index}: only {len(signers)} of {len(voters)} signatures are valid under this CA"
        require(message, ok=len(signers) > (len(voters) + max_faulty * bft) // 2)
        if self._root is None:
            return
        # Only the auditor may lower the quorum: the BFT flag of the initial voter set is not signed.
        has_quorum = self._root.allow_majority or len(signers) > (len(voters) + max_faulty) // 2
        require(f"{message}; if version 0.1 founded this cluster, pass --allow-majority", ok=has_quorum)
        # A revoked or expired key may be in anyone's hands. Any max_faulty + 1 valid keys include an honest one.
        current = self._keys.signers(segment.raw, at) & voters
        message = (
            f"entry {segment.last_index}: the keys of {', '.join(sorted(signers - current))} are revoked, "
            "or had expired"
        )
        require(message, ok=len(current) > max_faulty)

    def __str__(self) -> str:
        """Describe the initial voters and each membership change."""
        parts = [", ".join(self.voters())]
        for old, new in pairwise(self.chain):
            changed = [f"{n} {'joins' if n in new.names else 'leaves'}" for n in set(old.names) ^ set(new.names)]
            parts.append(f"{''.join(changed) or 'BFT mode begins'} at entry {new.since}")
        return "; ".join(parts)


class Audit:
    """Replays and verifies the signed entries of one study in log order.

    Attributes:
        decisions: each site's latest signed decision on the study: approval (True) or refusal (False).
        versions: the log entries of the study's global models that a quorum has signed.
        indexes: the log indexes of all entries that are not redacted.
        stale_signers: the sites that signed a request with a revoked or expired key.
    """

    def __init__(self, evidence: Json, keys: KeyRing, root: RootOfTrust | None) -> None:
        self.study = json.loads(evidence["study"], object_pairs_hook=reject_duplicate_keys)
        self.digest = "sha256:" + sha256(evidence["study"].encode()).hexdigest()
        used = {each["history"] for each in evidence["steps"]}  # the founders of unused histories need not be trusted
        self.histories = {
            at: VoterHistory(keys, each, root) for at, each in enumerate(evidence["histories"]) if at in used
        }
        self.decisions: dict[str, bool] = {}
        self.versions: list[Json] = []
        self.indexes: list[int] = []
        self.stale_signers: set[str] = set()
        self._keys, self._is_anchored, self._unsigned_decisions = keys, root is not None, evidence["unsigned"]["sites"]
        self._initial_models: list[Json] = []
        self._seen_requests: set[bytes] = set()
        self._ever_approved: set[str] = set()
        self._approved_in_round: set[str] = set()
        segments = [Segment(each, "data") for each in evidence["steps"]]
        for earlier, later in pairwise(segments):
            is_ordered = earlier.last_index <= later.prev_index and earlier.raw["history"] <= later.raw["history"]
            require(f"entry {later.last_index} is out of order", ok=is_ordered)
        # Cap each timestamp by those of later entries, so one leader's fast clock can't make valid keys look expired.
        times = [float("inf")]
        for segment in reversed(segments):
            times.append(
                min([times[-1], *(each.get("at", each.get("committed_at", 0)) for _, each in segment.disclosed)])
            )
        for segment, at in zip(segments, reversed(times), strict=False):
            history = self.histories[segment.raw["history"]]
            history.verify(segment, at)
            for index, entry in segment.disclosed:
                self.indexes.append(index)
                if entry["type"] == "Demanded":  # the wire tag of a signed request
                    self._on_request(index, entry, at)
                else:
                    require(f"entry {index} is neither a request nor a model", ok=entry["type"] == "GlobalModel")
                    self._on_version(entry, history.voters(index))
        if self._is_anchored:
            require("the signed start of the study is missing; ask other members", ok=self._initial_models)
            self._verify_budget()

    def _on_request(self, index: int, entry: Json, at: float) -> None:
        self._keys.add(entry["certificate"])
        request = unpack(entry["content"])[0]
        site, change, signed = request["by"], request["change"], ("demand", entry["content"], entry["signature"])
        require(f"entry {index}: the signature of {site} is not valid", ok=self._keys.verify_signature(site, *signed))
        is_start = change["type"] == "StartStudy" and change["study"] == self.study
        is_decision = change["type"] == "Decide" and change["study"] == self.study["name"]
        is_this_study = is_start or (is_decision and change["digest"] == self.digest)
        require(f"entry {index} belongs to another study", ok=is_this_study)
        if request["request"] in self._seen_requests:
            return  # nodes ignore replayed requests too
        self._seen_requests.add(request["request"])
        # A second start, or a decision before the start, belongs to a deleted study with the same settings.
        is_in_order = is_start != bool(self._initial_models) or not self._is_anchored
        require(f"entry {index}: the signed start of the study is missing before it, or duplicated", ok=is_in_order)
        if is_start:
            self._initial_models.append(change["first"])
        if self.decisions.get(site):  # its update may already be in the round during which it refuses
            self._approved_in_round.add(site)
        self.decisions[site] = is_start or change["approves"]  # starting a study implies approving it
        if self.decisions[site]:
            self._ever_approved.add(site)
        if not self._keys.verify_signature(site, *signed, at):
            self.stale_signers.add(site)

    def _on_version(self, model: Json, voters: list[str]) -> None:
        name = f"version {model['version']}"
        require(f"{name} belongs to another study", ok=model["study"] == self.study["name"])
        require(
            f"{name} belongs to another study of this name", ok=model.get("study_digest", self.digest) == self.digest
        )
        if self._initial_models or self._is_anchored:
            require(
                f"the signed start of the study is missing before {name}; ask other members", ok=self._initial_models
            )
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
            unapproved = [each for each in voters if each not in absent and not approved.get(each)]
            same_membership = len(voters) == model["members"]  # otherwise the membership changed during the round
            require(
                f"{name}: the approval of {', '.join(unapproved)} is missing", ok=not (unapproved and same_membership)
            )
            is_covered = model["updates"] <= len(self._ever_approved) or not self._is_anchored
            require(f"{name} has more updates than there are sites that approved the study", ok=is_covered)
        self.versions.append(model)
        self._approved_in_round.clear()

    def _verify_budget(self) -> None:
        """Verify that the reported epsilon fits the study's privacy budget, to expose models of a same-named study."""
        budget = self.study["privacy"]["epsilon"]
        # With secure aggregation ("sum"), the first round only counts samples.
        untrained = int(self.study["privacy"]["exchange"] == "sum")
        if budget is not None and any(each["updates"] and each["version"] > untrained for each in self.versions):
            spent = self.versions[-1].get("epsilon", 0)
            message = f"the study has a privacy budget of epsilon {budget:g}, but its last version reports {spent:g}"
            require(message, ok=0 < spent <= budget * 1.001)


def verify_lineage(signed: list[Json], unsigned: list[Json], retained: int) -> list[Json]:
    """Return all model versions in order. Raise VerificationError unless each is based on its predecessor."""
    versions = sorted([*unsigned, *signed], key=lambda each: (each["version"], each.get("is_tally", False)))
    # Disaster recovery advances the term to the next million. Unsigned versions may only fill a gap at such a boundary.
    adjacent_signed = [(a, b) for a, b in pairwise(signed) if a["term"] // 10**6 == b["term"] // 10**6 or not unsigned]
    for last, each in [*adjacent_signed, *pairwise(versions)]:
        follows = (each["version"] - last["version"], each["base"]) == (not each.get("is_tally"), last["digest"])
        require(f"version {each['version']} does not follow version {last['version']}; ask other members", ok=follows)
    if versions:
        first_version, last = versions[0]["version"], versions[-1]
        is_complete = (first_version, versions[0]["base"]) == (0, None) or len(versions) >= retained
        require(f"the versions before {first_version or 'the first evaluation'} are missing", ok=is_complete)
        require(f"version {last['version']} is not signed", ok=last in signed[-1:] or not signed)
    return versions


def equivocations(pairs: list[list[Json]], keys: KeyRing) -> Iterator[str]:
    """Verify each pair of conflicting votes, and yield a line that names the nodes that signed both."""
    for pair in pairs:
        votes = [unpack(b64decode(each["claim"]))[0] for each in pair]
        (slot, value), (other_slot, other_value) = (c[3:5] if c[0] == "vote" else (c[2][:2], c[2][2]) for c in votes)
        nodes = sorted(keys.signers(pair[0]) & keys.signers(pair[1]))
        conflict = slot == other_slot and value != other_value and all(c[0] in ("vote", "held", "sure") for c in votes)
        require("invalid equivocation proof: no node signed two conflicting votes", ok=conflict and nodes)
        yield f"EQUIVOCATION by nodes that are Byzantine or ran on an old copy of their state: {', '.join(nodes)}"


def assumptions(audit: Audit, root: RootOfTrust) -> Iterator[str]:
    """Yield the assumptions that remain after successful verification."""
    min_voters = min(len(each.names) for history in audit.histories.values() for each in history.chain)
    yield (
        "fewer than a third of the voters were faulty at any time, or have leaked their keys since; the smallest "
        f"voter set ({min_voters}) tolerates {(min_voters - 1) // 3}"
    )
    if root.allow_majority:
        yield "no voter was faulty before BFT mode began (--allow-majority)"
    if not root.revoked:
        yield "no key was revoked (--revoked was not given)"
    if audit.stale_signers:
        yield (
            f"{', '.join(sorted(audit.stale_signers))} really made the requests that are signed with revoked or "
            "expired keys"
        )
    yield "the timestamps (used for key expiry) and epsilon are correct; members report them"
    omitted = audit.indexes[-1] - audit.indexes[0] + 1 - len(audit.indexes)
    yield (
        f"no refusal, later version or other study of this name is withheld; the file ends at entry "
        f"{audit.indexes[-1]}, and omits {omitted} entries since entry {audit.indexes[0]}. Compare other members' files"
    )


def _report_lines(
    evidence: Json, ca_path: Path, models: list[Path], retained: int, root: RootOfTrust | None
) -> Iterator[str]:
    require("unsupported file format", ok=evidence["format"] == "p2pfl-node evidence 1")
    sites, unsigned = evidence["unsigned"]["sites"], evidence["unsigned"]["versions"]
    warning = f"UNSIGNED, so anyone could have modified it: {len(unsigned)} versions, decisions of {len(sites)} sites"
    require(f"{warning}; ask other members, or read it without --founders", ok=not (root and (sites or unsigned)))
    keys = KeyRing(evidence["cluster"], ca_path, root.revoked if root else ())
    for each in evidence["certificates"]:
        keys.add(b64decode(each))
    audit = Audit(evidence, keys, root)
    versions = verify_lineage(audit.versions, unsigned, retained)
    label = "verified: " if root else ""
    yield f"{label}study {audit.study['name']} of the cluster {evidence['cluster']}: {audit.digest}"
    for history in audit.histories.values():
        yield f"verified: voters {history}" if root else f"founding members, to be confirmed independently: {history}"
    if sites or unsigned:
        yield warning
    decisions = sorted((audit.decisions | sites).items())
    yield f"{label}approved by: {', '.join(site for site, approves in decisions if approves)}"
    if refused := [site for site, approves in decisions if not approves]:
        yield f"{label}refused by: {', '.join(refused)}"
    if versions:
        last = versions[-1]
        at, spent = datetime.fromtimestamp(last["committed_at"], UTC), last.get("epsilon", 0)
        span = f"versions {versions[0]['version']} to {last['version']}"
        yield f"{label}{span}, the last committed {at:%Y-%m-%d %H:%M} UTC; epsilon spent: {spent:g}"
    yield from equivocations(evidence["contradictions"], keys)
    for model in models:
        version = {v["digest"]: v for v in versions}.get("sha256:" + sha256(model.read_bytes()).hexdigest(), {})
        require(f"{model} is not a version of this study", ok=version)
        yield f"{label}{model} is version {version['version']}{', UNSIGNED' * (version in unsigned)}"
    if root:
        yield from (f"assumed: {each}" for each in assumptions(audit, root))
    else:
        yield "UNANCHORED: any single member could have forged all of this. Name the founding members with --founders"


def check(
    evidence: Path, ca_path: Path, models: list[Path], retained: int = 10_000, root: RootOfTrust | None = None
) -> list[str]:
    """Return the report's lines, or raise VerificationError. Old versions may be missing if ``retained`` remain."""
    try:
        document = json.loads(evidence.read_bytes(), object_pairs_hook=reject_duplicate_keys)
        return [printable(line) for line in _report_lines(document, ca_path, models, retained, root)]
    except VerificationError:
        raise
    except Exception as error:  # the file is untrusted, and the parsers raise many exception types
        raise VerificationError(repr(error)) from error


def parse_names(text: str) -> list[str]:
    """Parse the comma-separated value of --founders."""
    return [name.strip() for name in text.split(",")]


def main() -> None:
    """Verify the files named on the command line. Exit with status 1 on any failure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    option = parser.add_argument
    option("evidence", type=Path)
    option("authority", type=Path, help="the cluster's ca.pem, obtained from the CA")
    option("models", type=Path, nargs="*", default=[], help="safetensors files to match against the versions")
    option(
        "--founders", type=parse_names, action="append", metavar="A,B,C", help="founding members; repeat per recovery"
    )
    option("--revoked", type=Path, action="append", default=[], metavar="FILE", help="the CA's revoked.pem")
    option("--allow-majority", action="store_true", help="for a cluster that version 0.1 founded")
    try:
        args = parser.parse_intermixed_args()
    except SystemExit as exit_request:
        sys.exit(1 if exit_request.code else 0)  # only 0 and 1 are documented; argparse would exit with 2
    if not args.founders and (args.revoked or args.allow_majority):
        sys.exit("--revoked and --allow-majority need --founders")
    root = RootOfTrust(args.founders, args.revoked, args.allow_majority) if args.founders else None
    try:
        sys.stdout.writelines(f"{line}\n" for line in check(args.evidence, args.authority, args.models, root=root))
    except VerificationError as error:
        sys.exit(f"WRONG: {error}")


if __name__ == "__main__":
    main()
