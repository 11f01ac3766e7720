"""Checks a file that "p2pfl-node evidence" wrote, offline. Needs Python 3.11 and the package cryptography alone.

The root of trust is the CA's certificate and the names of the founding members. Take neither from the member that gave
you the file. With --founders, exit status 0 means that all that the output calls verified leads back to that root.
Without it, 0 only means that the file is consistent with itself: any one member can write such a file.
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


class WrongError(Exception):
    """The evidence is incomplete, differs from what was signed, or does not lead back to the root of trust."""


def demand(what: str, *, holds: object) -> None:
    """Raise WrongError with the text ``what`` unless ``holds`` is true."""
    if not holds:
        raise WrongError(printable(what))


def printable(text: str) -> str:
    """Escape control characters, so that a name in the file can't add a line to the output."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


class Root(NamedTuple):
    """What the auditor trusts, besides the CA.

    Attributes:
        founders: the voters with which the cluster began, and those with which it began again after each recovery.
        revoked: files with the CA's revocation lists (PEM).
        allow_majority: accept a simple majority as the quorum where the log says that BFT mode was off.
    """

    founders: Sequence[Collection[str]]
    revoked: Sequence[Path] = ()
    allow_majority: bool = False


_PLAIN = {0xC0: None, 0xC2: False, 0xC3: True}
_NUMBERS = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))
_SIZES = dict(zip([0xC4, 0xC5, 0xC6, *range(0xD9, 0xE0)], "BHIBHIHIHI", strict=True))


def unpack(content: bytes, at: int = 0) -> tuple[Any, int]:
    """Return the msgpack value that begins at a place, and where it ends."""
    first, at = content[at], at + 1
    if first < 0x80 or first >= 0xE0 or first in _PLAIN:
        return _PLAIN.get(first, first - 0x100 * (first >= 0xE0)), at
    form = _NUMBERS.get(first) or _SIZES.get(first)
    size = first & (0x1F if first >= 0xA0 else 0x0F)
    if form:
        (size,), at = struct.unpack_from(">" + form, content, at), at + struct.calcsize(">" + form)
    if first in _NUMBERS:
        return size, at
    if 0xA0 <= first < 0xC7 or 0xD9 <= first < 0xDC:
        text = content[at : at + size]
        return (text if 0xC4 <= first < 0xC7 else text.decode()), at + size
    is_map, items = first < 0x90 or first >= 0xDE, []
    for _ in range(size + size * is_map):
        item, at = unpack(content, at)
        items.append(item)
    return (dict(zip(items[::2], items[1::2], strict=True)) if is_map else items), at


def key_of(voters: list[str], *, guarded: bool) -> bytes:
    """Return the hash with which a signed claim names the voters."""
    count = bytes([0x90 + len(voters)]) if len(voters) < 16 else b"\xdc" + struct.pack(">H", len(voters))
    names = (name.encode() for name in sorted(voters))
    packed = b"".join((bytes([0xA0 + len(n)]) if len(n) < 32 else bytes([0xD9, len(n)])) + n for n in names)
    return sha256(b"\x92" + count + packed + (b"\xc3" if guarded else b"\xc2")).digest()


def unique_keys(pairs: list[tuple[str, Any]]) -> Json:
    """Reject a JSON object with a repeated key: a person would read one value, and this script another."""
    demand("a key is repeated", holds=len(dict(pairs)) == len(pairs))
    return dict(pairs)


class Keys:
    """The certificates that the CA has issued to nodes."""

    def __init__(self, cluster: str, authority: Path, revocation_lists: Sequence[Path]) -> None:
        self._cluster, self._authorities = cluster, x509.load_pem_x509_certificates(authority.read_bytes())
        self._known: dict[str, dict[bytes, Any]] = {}
        self._revoked: set[int] = set()
        issuers: list[Any] = [each.public_key() for each in self._authorities]
        for path in revocation_lists:
            crl = x509.load_pem_x509_crl(path.read_bytes())
            demand(f"{path} is not signed by this authority", holds=any(map(crl.is_signature_valid, issuers)))
            self._revoked |= {each.serial_number for each in crl}

    def add(self, der: bytes) -> None:
        """Add a certificate if the CA has issued it to a node."""
        found = x509.load_der_x509_certificate(der)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (name,) = names.get_values_for_type(x509.DNSName)
        is_node = not found.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        for authority in self._authorities if is_node else ():
            with suppress(ValueError, InvalidSignature):
                found.verify_directly_issued_by(authority)
                self._known.setdefault(name, {})[der] = found

    def has_signed(self, node: str, label: str, content: bytes, signature: bytes, at: float | None = None) -> bool:
        """Tell whether a signature is from this node; with ``at``, by a key neither revoked nor expired by then."""
        signed = f"p2pfl-node/{label}/1\0{self._cluster}\0".encode() + content
        for each in reversed(self._known.get(node, {}).values()):
            if at is None or (each.serial_number not in self._revoked and at <= each.not_valid_after_utc.timestamp()):
                with suppress(InvalidSignature, TypeError):
                    each.public_key().verify(signature, signed, ECDSA(SHA256()))
                    return True
        return False

    def signers(self, proof: Json, at: float | None = None) -> set[str]:
        """Return the nodes that have signed a claim."""
        claim, signatures = b64decode(proof["claim"]), proof["signatures"].items()
        return {node for node, each in signatures if self.has_signed(node, "consensus", claim, b64decode(each), at)}


class Step:
    """Consecutive log entries, some only as hashes, with the commit vote for the last. Its signatures are not checked.

    Attributes:
        shown: the index and the decoded data of each entry that is more than a hash.
        members: the hash of the voters that the vote names.
    """

    def __init__(self, found: Json, kind: str) -> None:
        index, chain = found["before"]["index"], bytes.fromhex(found["before"]["chain"])
        self.found, self.begin = found, index
        self.shown: list[tuple[int, Any]] = []
        placed = len(chain) == 32
        for each in found["entries"]:
            content = b64decode(each.get("entry", ""))
            digest = sha256(content).digest() if content else bytes.fromhex(each["hash"])
            index, chain = index + 1, sha256(chain + digest).digest()
            placed &= len(digest) == 32
            if content:
                own_index, _, own_kind, data, _ = unpack(content)[0]
                demand(f"entry {index} is not of kind {kind}", holds=own_kind == kind)
                placed &= own_index == index
                self.shown.append((index, unpack(data)[0]))
        phase, self.members, (_, *signed), *_ = unpack(b64decode(found["claim"]))[0]
        is_same = placed and [phase, *signed] == ["sure", index, chain]
        demand(f"entry {index} or one before it was changed", holds=is_same)
        self.end: int = index


class Voters(NamedTuple):
    """The voters from the entry ``since`` on. ``guarded``: the cluster is in BFT mode."""

    since: int
    names: list[str]
    guarded: bool


class History:
    """The voters at each entry: a chain of legal changes, each signed by a quorum of the voters before it."""

    def __init__(self, keys: Keys, found: Json, root: Root | None) -> None:
        self._keys, self._root = keys, root
        names, _, guarded = unpack(b64decode(found["first"]))[0]
        self.chain = [Voters(0, sorted(names), bool(guarded))]
        what = f"a history begins with the voters {', '.join(sorted(names))}, whom --founders does not name"
        demand(what, holds=root is None or set(names) in map(set, root.founders))
        for change in found["changes"]:
            step, old = Step(change, "members"), self.chain[-1]
            ((index, (names, _, guarded)),) = step.shown
            demand(f"entry {index}: the changes of the voters are out of order", holds=index > old.since)
            size = len(set(old.names) ^ set(names)) + (guarded != old.guarded)
            demand(f"entry {index} is no legal change of the voters", holds=size == 1 and guarded >= old.guarded)
            self._verify_quorum(step, [old], guarded=guarded, at=0.0)  # such an entry states no time
            self.chain.append(Voters(index, sorted(names), guarded))

    def _upto(self, index: int) -> list[Voters]:
        return [each for each in self.chain if each.since <= index]

    def voters(self, index: int = 0) -> list[str]:
        """Return the voters at an entry."""
        return self._upto(index)[-1].names

    def verify(self, step: Step, at: float) -> None:
        """Raise WrongError unless a quorum has signed that the entries were committed."""
        known = self._upto(step.end)[-2:]  # a node may sign before it learns that the latest change is committed
        self._verify_quorum(step, known, guarded=known[-1].guarded, at=at)

    def _verify_quorum(self, step: Step, known: list[Voters], *, guarded: bool, at: float) -> None:
        voters = {n for each in known if key_of(each.names, guarded=each.guarded) == step.members for n in each.names}
        demand(f"entry {step.end} is signed by others than the voters at that entry", holds=voters)
        faulty, signers = (len(voters) - 1) // 3, self._keys.signers(step.found) & voters
        what = f"entry {step.end}: by this authority, only {len(signers)} of {len(voters)} signatures are valid"
        demand(what, holds=len(signers) > (len(voters) + faulty * guarded) // 2)
        if self._root is None:
            return
        # Only the auditor may lower the quorum: the first voters' flag is the file's own word.
        is_enough = self._root.allow_majority or len(signers) > (len(voters) + faulty) // 2
        demand(f"{what}; if version 0.1 founded this cluster, give --allow-majority", holds=is_enough)
        # Anybody may hold a revoked or expired key. Among f + 1 other signers, one is honest.
        current = self._keys.signers(step.found, at) & voters
        what = f"entry {step.end}: the keys of {', '.join(sorted(signers - current))} are revoked, or had expired"
        demand(what, holds=len(current) > faulty)

    def __str__(self) -> str:
        """Return the first voters, and each change."""
        parts = [", ".join(self.voters())]
        for old, new in pairwise(self.chain):
            changed = [f"{n} {'joins' if n in new.names else 'leaves'}" for n in set(old.names) ^ set(new.names)]
            parts.append(f"{''.join(changed) or 'BFT mode begins'} at entry {new.since}")
        return "; ".join(parts)


class Audit:
    """Replays the signed entries about one study, in the order of the log.

    Attributes:
        decisions: each site's last signed approval (True) or refusal.
        versions: the signed ones.
        indexes: of all signed entries.
        stale: the sites whose request is signed with a revoked or expired key.
    """

    def __init__(self, found: Json, keys: Keys, root: Root | None) -> None:
        self.study = json.loads(found["study"], object_pairs_hook=unique_keys)
        self.digest = "sha256:" + sha256(found["study"].encode()).hexdigest()
        used = {each["history"] for each in found["steps"]}  # the auditor need not trust the founders of the others
        self.histories = {at: History(keys, each, root) for at, each in enumerate(found["histories"]) if at in used}
        self.decisions: dict[str, bool] = {}
        self.versions: list[Json] = []
        self.indexes: list[int] = []
        self.stale: set[str] = set()
        self._keys, self._is_anchored, self._unsigned = keys, root is not None, found["unsigned"]["sites"]
        self._initial: list[Json] = []
        self._requests: set[bytes] = set()
        self._ever_approved: set[str] = set()
        self._approved_in_round: set[str] = set()
        steps = [Step(each, "data") for each in found["steps"]]
        for one, other in pairwise(steps):
            is_later = one.end <= other.begin and one.found["history"] <= other.found["history"]
            demand(f"entry {other.end} is out of order", holds=is_later)
        # No entry is newer than those after it. So one leader's wrong clock does not make good keys look expired.
        times = [float("inf")]
        for step in reversed(steps):
            times.append(min([times[-1], *(each.get("at", each.get("committed_at", 0)) for _, each in step.shown)]))
        for step, at in zip(steps, reversed(times), strict=False):
            history = self.histories[step.found["history"]]
            history.verify(step, at)
            for index, entry in step.shown:
                self.indexes.append(index)
                if entry["type"] == "Demanded":
                    self._on_request(index, entry, at)
                else:
                    demand(f"entry {index} is neither a request nor a version", holds=entry["type"] == "GlobalModel")
                    self._on_version(entry, history.voters(index))
        if self._is_anchored:
            demand("the signed start of the study is missing; ask other members", holds=self._initial)
            self._verify_budget()

    def _on_request(self, index: int, entry: Json, at: float) -> None:
        self._keys.add(entry["certificate"])
        request = unpack(entry["content"])[0]
        by, change, signed = request["by"], request["change"], ("demand", entry["content"], entry["signature"])
        demand(f"entry {index}: the signature of {by} is not valid", holds=self._keys.has_signed(by, *signed))
        is_start = change["type"] == "StartStudy" and change["study"] == self.study
        is_decision = change["type"] == "Decide" and change["study"] == self.study["name"]
        is_ours = is_start or (is_decision and change["digest"] == self.digest)
        demand(f"entry {index} is about another study", holds=is_ours)
        if request["request"] in self._requests:
            return  # nodes ignore a replayed request, too
        self._requests.add(request["request"])
        # A second start, or a decision before the start, belongs to a deleted study with the same settings.
        is_in_order = is_start != bool(self._initial) or not self._is_anchored
        demand(f"entry {index}: the signed start of the study is missing before it, or repeated", holds=is_in_order)
        if is_start:
            self._initial.append(change["first"])
        if self.decisions.get(by):  # its update may already be in the round during which it refuses
            self._approved_in_round.add(by)
        self.decisions[by] = is_start or change["approves"]  # to start a study is to approve it
        if self.decisions[by]:
            self._ever_approved.add(by)
        if not self._keys.has_signed(by, *signed, at):
            self.stale.add(by)

    def _on_version(self, model: Json, voters: list[str]) -> None:
        name = f"version {model['version']}"
        demand(f"{name} is of another study", holds=model["study"] == self.study["name"])
        demand(f"{name} is of another study of this name", holds=model.get("study_digest", self.digest) == self.digest)
        if self._initial or self._is_anchored:
            demand(f"the signed start of the study is missing before {name}; ask other members", holds=self._initial)
            fits = (
                (model.get("task", ""), model.get("classes", 0)) == (first["task"], first["classes"])
                and (model["version"] > 0 or model["digest"] == first["digest"])
                for first in self._initial
            )
            demand(f"{name} has another task or initial model than the study", holds=any(fits))
        if model["updates"]:
            is_summed = self.study["privacy"]["exchange"] == "sum"
            demand(f"{name} was aggregated otherwise than the study says", holds=bool(model.get("roster")) == is_summed)
            approved = self._unsigned | self.decisions | dict.fromkeys(self._approved_in_round, True)
            absent = model.get("absent", {})
            silent = [each for each in voters if each not in absent and not approved.get(each)]
            is_known = len(voters) == model["members"]  # else the voters changed during the round
            demand(f"{name}: the approval of {', '.join(silent)} is missing", holds=not (silent and is_known))
            is_covered = model["updates"] <= len(self._ever_approved) or not self._is_anchored
            demand(f"{name} has more updates than sites have approved the study", holds=is_covered)
        self.versions.append(model)
        self._approved_in_round.clear()

    def _verify_budget(self) -> None:
        """Reject the versions of a study of the same name that had no privacy budget, or has spent more."""
        budget = self.study["privacy"]["epsilon"]
        # Under "sum", the first round only counts rows.
        untrained = int(self.study["privacy"]["exchange"] == "sum")
        if budget is not None and any(each["updates"] and each["version"] > untrained for each in self.versions):
            spent = self.versions[-1].get("epsilon", 0)
            what = f"the study has a budget of epsilon {budget:g}, but its last version states {spent:g}"
            demand(what, holds=0 < spent <= budget * 1.001)


def verify_lineage(signed: list[Json], unsigned: list[Json], kept: int) -> list[Json]:
    """Return all versions in order. Raise WrongError unless each follows the one before."""
    versions = sorted([*unsigned, *signed], key=lambda each: (each["version"], each.get("is_tally", False)))
    # Unsigned versions may only stand where a recovery began a new million of terms.
    of_one = [(a, b) for a, b in pairwise(signed) if a["term"] // 10**6 == b["term"] // 10**6 or not unsigned]
    for last, each in [*of_one, *pairwise(versions)]:
        follows = (each["version"] - last["version"], each["base"]) == (not each.get("is_tally"), last["digest"])
        demand(f"version {each['version']} does not follow version {last['version']}; ask other members", holds=follows)
    if versions:
        begin, last = versions[0]["version"], versions[-1]
        is_whole = (begin, versions[0]["base"]) == (0, None) or len(versions) >= kept
        demand(f"the versions before {begin or 'the first evaluation'} are missing", holds=is_whole)
        demand(f"nobody has signed version {last['version']}", holds=last in signed[-1:] or not signed)
    return versions


def equivocations(pairs: list[list[Json]], keys: Keys) -> Iterator[str]:
    """Yield a line for each pair of conflicting votes."""
    for pair in pairs:
        claims = [unpack(b64decode(each["claim"]))[0] for each in pair]
        (place, one), (where, another) = (c[3:5] if c[0] == "vote" else (c[2][:2], c[2][2]) for c in claims)
        nodes = sorted(keys.signers(pair[0]) & keys.signers(pair[1]))
        conflict = place == where and one != another and all(c[0] in ("vote", "held", "sure") for c in claims)
        demand("nobody has signed both of two contradictory claims", holds=conflict and nodes)
        yield f"CONTRADICT THEMSELVES, so they lied, or ran on an old copy of their state: {', '.join(nodes)}"


def assumptions(audit: Audit, root: Root) -> Iterator[str]:
    """Yield what a verified file still can't show."""
    fewest = min(len(each.names) for history in audit.histories.values() for each in history.chain)
    yield (
        "fewer than a third of the voters were faulty at any time, or have leaked their keys since; with the fewest "
        f"voters, {fewest}, that allows for {(fewest - 1) // 3}"
    )
    if root.allow_majority:
        yield "no voter was faulty before BFT mode began (--allow-majority)"
    if not root.revoked:
        yield "no key was revoked (--revoked was not given)"
    if audit.stale:
        yield f"{', '.join(sorted(audit.stale))} really made the requests that are signed with revoked or expired keys"
    yield "the times, by which keys expire, and epsilon are true; members state them"
    hidden = audit.indexes[-1] - audit.indexes[0] + 1 - len(audit.indexes)
    yield (
        f"no refusal, later version or other study of this name is left out; the file ends at entry "
        f"{audit.indexes[-1]}, and omits {hidden} entries since entry {audit.indexes[0]}. Compare other members' files"
    )


def _findings(found: Json, authority: Path, models: list[Path], kept: int, root: Root | None) -> Iterator[str]:
    demand("this script can't read this file", holds=found["format"] == "p2pfl-node evidence 1")
    sites, unsigned = found["unsigned"]["sites"], found["unsigned"]["versions"]
    warning = f"UNSIGNED, so anybody can have changed it: {len(unsigned)} versions, the word of {len(sites)} sites"
    demand(f"{warning}; ask other members, or read it without --founders", holds=not (root and (sites or unsigned)))
    keys = Keys(found["cluster"], authority, root.revoked if root else ())
    for each in found["certificates"]:
        keys.add(b64decode(each))
    audit = Audit(found, keys, root)
    versions = verify_lineage(audit.versions, unsigned, kept)
    label = "verified: " if root else ""
    yield f"{label}study {audit.study['name']} of the cluster {found['cluster']}: {audit.digest}"
    for history in audit.histories.values():
        yield f"verified: voters {history}" if root else f"first members, whom you must know yourself: {history}"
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
        yield f"{label}{span}, the last of {at:%Y-%m-%d %H:%M} UTC; epsilon spent: {spent:g}"
    yield from equivocations(found["contradictions"], keys)
    for model in models:
        version = {v["digest"]: v for v in versions}.get("sha256:" + sha256(model.read_bytes()).hexdigest(), {})
        demand(f"{model} is not a version of this study", holds=version)
        yield f"{label}{model} is version {version['version']}{', UNSIGNED' * (version in unsigned)}"
    if root:
        yield from (f"assumed: {each}" for each in assumptions(audit, root))
    else:
        yield "UNANCHORED: any one member can have forged all of this. Name the founding members with --founders"


def check(
    evidence: Path, authority: Path, models: list[Path], kept: int = 10_000, root: Root | None = None
) -> list[str]:
    """Return the findings as lines, or raise WrongError. ``kept``: how many versions a node keeps at least."""
    try:
        found = json.loads(evidence.read_bytes(), object_pairs_hook=unique_keys)
        return [printable(line) for line in _findings(found, authority, models, kept, root)]
    except WrongError:
        raise
    except Exception as error:  # the file is untrusted, and its parsers raise many types
        raise WrongError(repr(error)) from error


def names_in(text: str) -> list[str]:
    """Split the value of --founders."""
    return [name.strip() for name in text.split(",")]


def main() -> None:
    """Check the files that the command line names. Exit with 1 if anything is wrong."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    option = parser.add_argument
    option("evidence", type=Path)
    option("authority", type=Path, help="the cluster's ca.pem, from the CA")
    option("models", type=Path, nargs="*", default=[], help="safetensors files to look up")
    option("--founders", type=names_in, action="append", metavar="A,B,C", help="repeat it for each recovery")
    option("--revoked", type=Path, action="append", default=[], metavar="FILE", help="the CA's revoked.pem")
    option("--allow-majority", action="store_true", help="for a cluster that version 0.1 founded")
    try:
        given = parser.parse_intermixed_args()
    except SystemExit as end:
        sys.exit(1 if end.code else 0)  # argparse's 2 would be a third exit status
    if not given.founders and (given.revoked or given.allow_majority):
        sys.exit("--revoked and --allow-majority need --founders")
    root = Root(given.founders, given.revoked, given.allow_majority) if given.founders else None
    try:
        sys.stdout.writelines(f"{line}\n" for line in check(given.evidence, given.authority, given.models, root=root))
    except WrongError as error:
        sys.exit(f"WRONG: {error}")


if __name__ == "__main__":
    main()
