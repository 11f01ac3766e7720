"""Checks a file that "p2pfl-node evidence" wrote, offline. Needs Python 3.11 and the package cryptography alone.

    python check.py EVIDENCE AUTHORITY [MODEL ...]

AUTHORITY is the cluster's ca.pem, from the authority. MODEL is a safetensors file. Ends with 1 if anything is wrong.
"""

import json
import struct
import sys
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256


class WrongError(Exception):
    """The evidence is incomplete, or differs from what was signed."""


def demand(what: str, *, holds: object) -> None:
    """Raise WrongError with the text ``what`` unless ``holds`` is true."""
    if not holds:
        raise WrongError(what)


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


class Keys:
    """The keys to which the authority has issued nodes' certificates."""

    def __init__(self, cluster: str, authority: bytes) -> None:
        self._cluster, self._authorities = cluster, x509.load_pem_x509_certificates(authority)
        self._known: dict[str, dict[bytes, Any]] = {}

    def add(self, der: bytes) -> None:
        """Add a certificate's key if the authority has issued the certificate to a node."""
        found = x509.load_der_x509_certificate(der)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (name,) = names.get_values_for_type(x509.DNSName)
        is_node = not found.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        for authority in self._authorities if is_node else ():
            with suppress(ValueError, InvalidSignature):
                found.verify_directly_issued_by(authority)
                self._known.setdefault(name, {})[der] = found.public_key()

    def has_signed(self, node: str, label: str, content: bytes, signature: bytes) -> bool:
        """Tell whether a signature is from this node."""
        for key in reversed(self._known.get(node, {}).values()):
            with suppress(InvalidSignature, TypeError):
                key.verify(signature, f"p2pfl-node/{label}/1\0{self._cluster}\0".encode() + content, ECDSA(SHA256()))
                return True
        return False

    def signers(self, proof: dict[str, Any]) -> set[str]:
        """Return the nodes that have signed a claim."""
        claim, signatures = b64decode(proof["claim"]), proof["signatures"].items()
        return {node for node, each in signatures if self.has_signed(node, "consensus", claim, b64decode(each))}


class History:
    """The members at each entry. A quorum of the former members has signed each change."""

    def __init__(self, keys: Keys, found: dict[str, Any]) -> None:
        self._keys = keys
        self._members = [(0, *unpack(b64decode(found["first"]))[0])]
        for change in found["changes"]:
            index, _, _, data, _ = unpack(b64decode(change["entries"][0]["entry"]))[0]
            new = (index, *unpack(data)[0])
            self.entries(change, becomes_guarded=new[3])
            self._members.append(new)

    def voters(self, index: int = 0) -> list[str]:
        """Return the voters at an entry."""
        return sorted([each for each in self._members if each[0] <= index][-1][1])

    def entries(self, step: dict[str, Any], *, becomes_guarded: bool = False) -> list[Any]:
        """Return the entries in a step. Raise WrongError unless a quorum has signed that they were committed."""
        index, chain = step["before"]["index"], bytes.fromhex(step["before"]["chain"])
        shown = []
        for each in step["entries"]:
            content = b64decode(each.get("entry", ""))
            digest = sha256(content).digest() if content else bytes.fromhex(each["hash"])
            index, chain = index + 1, sha256(chain + digest).digest()
            shown += [unpack(content)[0]] if content else []
        kind, members, (_, *signed), *_ = unpack(b64decode(step["claim"]))[0]
        demand(f"entry {index} or one before it was changed", holds=[kind, *signed] == ["sure", index, chain])
        known = [each for each in self._members if each[0] <= index][-2:]
        voters = next((list(names) for _, names, _, old in known if key_of(list(names), guarded=old) == members), [])
        liars = (len(voters) - 1) // 3 if known[-1][3] or becomes_guarded else 0
        signers = self._keys.signers(step) & set(voters)
        what = f"entry {index}: by this authority, only {len(signers)} of {len(voters)} signatures are valid"
        demand(what, holds=len(signers) >= (len(voters) + liars) // 2 + 1)
        return shown


def check(evidence: Path, authority: Path, models: list[Path], kept: int = 10_000) -> Iterator[str]:
    """Yield the findings as sentences, or raise WrongError. ``kept``: how many versions a node keeps at least."""
    found = json.loads(evidence.read_bytes())
    demand("this script can't read this file", holds=found["format"] == "p2pfl-node evidence 1")
    keys, study = Keys(found["cluster"], authority.read_bytes()), json.loads(found["study"])
    digest = "sha256:" + sha256(found["study"].encode()).hexdigest()
    for each in found["certificates"]:
        keys.add(b64decode(each))
    histories = [History(keys, each) for each in found["histories"]]
    yield f"study {study['name']} of the cluster {found['cluster']}: {digest}"
    yield from (f"first members, whom you must know yourself: {', '.join(each.voters())}" for each in histories)
    approved, unsigned, signed = found["unsigned"]["sites"], found["unsigned"]["versions"], []
    if approved or unsigned:
        yield f"UNSIGNED, so anybody can have changed it: {len(unsigned)} versions, the word of {len(approved)} sites"
    for step in found["steps"]:
        for index, _, _, data, _ in histories[step["history"]].entries(step):
            said = unpack(data)[0]
            if said["type"] == "Demanded":
                keys.add(said["certificate"])
                by, change = (unpack(said["content"])[0][key] for key in ("by", "change"))
                is_signed = keys.has_signed(by, "demand", said["content"], said["signature"])
                demand(f"entry {index}: the signature of {by} is not valid", holds=is_signed)
                about = change["digest"] == digest if "approves" in change else change["study"] == study
                demand(f"entry {index} is about another study", holds=about)
                approved[by] = change.get("approves", True)  # to start a study is to approve it
                continue
            voters = histories[step["history"]].voters(index)
            silent = [each for each in voters if each not in said.get("absent", {}) and not approved.get(each)]
            if said["updates"] and len(voters) == said["members"]:
                demand(f"version {said['version']}: the approval of {', '.join(silent)} is missing", holds=not silent)
            signed.append(said)
    yield f"approved by: {', '.join(site for site, approves in sorted(approved.items()) if approves)}"
    versions = sorted([*unsigned, *signed], key=lambda each: (each["version"], each.get("is_tally", False)))
    of_one = [(a, b) for a, b in pairwise(signed) if a["term"] // 10**6 == b["term"] // 10**6]  # not of two clusters
    for last, each in [*of_one, *pairwise(versions)]:
        follows = (each["version"] - last["version"], each["base"]) == (not each.get("is_tally"), last["digest"])
        demand(f"version {each['version']} does not follow version {last['version']}; ask other members", holds=follows)
    if versions:
        begin, last = versions[0]["version"], versions[-1]
        demand(f"the versions before {begin} are missing", holds=begin == 0 or len(versions) >= kept)
        demand(f"nobody has signed version {last['version']}", holds=last in signed[-1:] or not signed)
        at, spent = datetime.fromtimestamp(last["committed_at"], UTC), last.get("epsilon", 0)
        yield f"versions {begin} to {last['version']}, the last of {at:%Y-%m-%d %H:%M} UTC; epsilon spent: {spent:g}"
    for pair in found["contradictions"]:
        claims = [unpack(b64decode(each["claim"]))[0] for each in pair]
        (place, one), (where, another) = (c[3:5] if c[0] == "vote" else (c[2][:2], c[2][2]) for c in claims)
        nodes = sorted(keys.signers(pair[0]) & keys.signers(pair[1]))
        demand("nobody has signed both of two contradictory claims", holds=place == where and one != another and nodes)
        yield f"CONTRADICT THEMSELVES, so they lied, or ran on an old copy of their state: {', '.join(nodes)}"
    for model in models:
        version = {v["digest"]: v for v in versions}.get("sha256:" + sha256(model.read_bytes()).hexdigest(), {})
        demand(f"{model} is not a version of this study", holds=version)
        yield f"{model} is version {version['version']}{', UNSIGNED' * (version in unsigned)}"


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    try:
        file, ca, *files = map(Path, sys.argv[1:])
        sys.stdout.writelines(f"{line}\n" for line in check(file, ca, files))
    except (WrongError, OSError, ValueError, LookupError, TypeError, struct.error) as error:
        sys.exit(f"WRONG: {error if isinstance(error, WrongError) else repr(error)}")
