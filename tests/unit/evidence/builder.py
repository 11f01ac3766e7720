"""Builds evidence files with keys that a test controls."""

from base64 import b64encode
from collections.abc import Sequence
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key
from appliance.cluster.pki.trust_store import revoke
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import LogPoint, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.evidence.check import RootOfTrust, check
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import (
    Change,
    SetApproval,
    SignedRequest,
    SiteRequest,
    StartStudy,
)
from appliance.protocol.settings import Privacy
from appliance.protocol.study import InitialModel, Study
from tests.memberships import make_membership

pack, unpack = msgspec.msgpack.encode, msgspec.msgpack.decode
FOUR_NODES = ["node0", "node1", "node2", "node3"]
FIVE_NODES = [*FOUR_NODES, "node4"]
NOW = datetime(2030, 1, 1, tzinfo=UTC)
STUDY = Study(name="loans", privacy=Privacy("sealed"))


def to_base64(content: bytes) -> str:
    return b64encode(content).decode()


def digest(version: int) -> str:
    return "sha256:" + sha256(bytes([version])).hexdigest()


class EvidenceBuilder:
    """Builds an evidence file with keys that the test controls. By default all voters sign, and the file is valid."""

    fingerprint = "task"

    def __init__(
        self, folder: Path, founders: Sequence[str] = FOUR_NODES, study: Study = STUDY, *, bft_mode: bool = True
    ):
        self.folder, self.founders, self.study, self.now = folder, founders, study, NOW
        self.authority = Authority.create("c", now=NOW)
        (folder / "ca.pem").write_bytes(certificate_pem(self.authority.certificate))
        self.keys = {name: generate_key() for name in FIVE_NODES}
        self.issued = {name: self.authority.issue(name, key.public_key(), now=NOW) for name, key in self.keys.items()}
        self.histories: list[dict[str, Any]] = []
        self.steps: list[dict[str, Any]] = []
        self.unsigned: dict[str, Any] = {"sites": {}, "versions": []}
        self.amendments: list[Study] = []
        self.index = self.versions = 0
        self.begin(make_membership(founders, bft_mode=bft_mode))

    def begin(self, voters: Membership) -> None:
        self.voters = voters
        self.histories.append({"first": to_base64(pack(voters)), "changes": []})

    def sign(self, name: str, label: str, content: bytes) -> bytes:
        return self.keys[name].sign(f"p2pfl-node/{label}/1\0c\0".encode() + content, ECDSA(SHA256()))

    def commit(self, data: object, kind: str, by: Sequence[str] = (), stated: int | None = None) -> dict[str, Any]:
        self.index += 1
        entry = pack((self.index if stated is None else stated, 1, kind, pack(data), None))
        chain = sha256(bytes(32) + sha256(entry).digest()).digest()
        vote = encode_vote(Vote("sure", self.voters.key, LogPoint(1, self.index, chain)))
        return {
            "history": len(self.histories) - 1,
            "before": {"index": self.index - 1, "chain": bytes(32).hex()},
            "entries": [{"entry": to_base64(entry)}],
            "claim": to_base64(vote),
            "signatures": {name: to_base64(self.sign(name, "consensus", vote)) for name in by or self.voters.voters},
        }

    def change(self, voters: Membership, kind: str = "members", **options: Any) -> None:
        self.histories[-1]["changes"].append(self.commit(voters, kind, **options))
        self.voters = voters

    def request(self, by: str, change: Change) -> SignedRequest:
        content = pack(SiteRequest(self.index.to_bytes(16), by, self.index + 1, change))
        certificate = self.issued[by].public_bytes(Encoding.DER)
        entry = SignedRequest(self.now.timestamp(), content, certificate, self.sign(by, "demand", content))
        self.steps.append(self.commit(entry, "data"))
        return entry

    def start(self) -> "EvidenceBuilder":
        self.request("node0", StartStudy(self.study, InitialModel(digest(0), self.fingerprint)))
        return self

    def decide(self, *sites: str, approves: bool = True) -> "EvidenceBuilder":
        for site in sites:
            self.request(site, SetApproval(self.study.name, self.study.digest, approves))
        return self

    def version(
        self, kind: str = "data", by: Sequence[str] = (), stated: int | None = None, **fields: Any
    ) -> "EvidenceBuilder":
        number, members = self.versions, len(self.voters.voters)
        base, updates = (digest(number - 1), members) if number else (None, 0)
        identity = self.study.name, number, number, 1, "node0", digest(number), base
        model = GlobalModel(*identity, members, updates, 0, self.now.timestamp(), task=self.fingerprint)
        self.steps.append(self.commit(msgspec.structs.replace(model, **fields), kind, by, stated))
        self.versions += 1
        return self

    def ready(self) -> "EvidenceBuilder":
        return self.start().decide(*self.founders[1:]).version()

    def revoked(self, *names: str) -> list[Path]:
        serials = [self.issued[name].serial_number for name in names]
        (self.folder / "revoked.pem").write_bytes(revoke(self.authority, serials, now=NOW).pem)
        return [self.folder / "revoked.pem"]

    def write(self, cluster: str = "c") -> Path:
        content = {
            "format": "p2pfl-node evidence 1",
            "cluster": cluster,
            "study": msgspec.json.encode(self.study, order="sorted").decode(),
            "certificates": [to_base64(each.public_bytes(Encoding.DER)) for each in self.issued.values()],
            "histories": self.histories,
            "steps": self.steps,
            "amendments": [msgspec.json.encode(study, order="sorted").decode() for study in self.amendments],
            "contradictions": [],
            "unsigned": self.unsigned,
        }
        (self.folder / "evidence.json").write_bytes(msgspec.json.encode(content))
        return self.folder / "evidence.json"

    def verify(self, *recovered: list[str], **options: Any) -> str:
        root = RootOfTrust([self.founders, *recovered], **options)
        return "\n".join(check(self.write(), self.folder / "ca.pem", [], root=root))
