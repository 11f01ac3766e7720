"""A cluster file survives e-mail and editors, and proves its latest members from its founders."""

import json

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec.structs import replace

from appliance.cluster.pki.anchors import encode_consensus_key
from appliance.cluster.pki.authority import generate_key
from appliance.cluster.pki.consensus_keys import VoteVerifier, vote_label
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import next_point
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import CertifiedConfigChange, Entry, LogPoint, QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.common.errors import ConfigurationError, OperatorError
from appliance.config.cluster_file import ClusterFile, MemberFile, encode_file, read_cluster_file, read_member_file
from appliance.protocol.members import Anchor, MemberRecord
from tests.memberships import make_membership

KEYS = {}


def new_record(name):
    key = generate_key()
    KEYS[encode_consensus_key(key)] = key
    return MemberRecord(f"{name}.example 1 2", Anchor(f"CN={name}", name.encode()), encode_consensus_key(key))


def certify(index, old, new, signers=None, *, kind="sure", cluster="demo"):
    before, entry = LogPoint(1, index - 1, bytes([1]) * 32), Entry(index, 1, "members", encode_membership(new))
    vote = Vote(kind, old.key, next_point(before, entry))
    content = vote_label(cluster) + encode_vote(vote)
    signatures = {name: KEYS[old.consensus_key(name)].sign(content, ECDSA(SHA256())) for name in signers or old.voters}
    return CertifiedConfigChange(before, entry, (), QuorumCertificate(vote, signatures))


FOUNDERS = Membership({name: new_record(name) for name in "abcd"}, {}, True)
FIVE = FOUNDERS.with_record("e", new_record("e")).with_promoted("e")
REKEYED = FIVE.with_record("a", new_record("a"))
LATEST = REKEYED.without("b")
CHANGES = certify(10, FOUNDERS, FIVE), certify(20, FIVE, REKEYED), certify(30, REKEYED, LATEST)


def export(*changes):
    encoded = tuple(map(msgspec.msgpack.encode, changes))
    return ClusterFile(name="demo", founders=FOUNDERS.voters, changes=encoded, is_export=True)


EXPORT = export(*CHANGES)
TEXT = encode_file(EXPORT).decode()


@pytest.fixture
def read(tmp_path):
    def write_and_read(content, reader=read_cluster_file):
        (tmp_path / "file.json").write_bytes(content)
        return reader(tmp_path / "file.json")

    return write_and_read


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_files_are_read_in_any_encoding_and_line_ending(read, encoding, newline):
    member = MemberFile(name="a", record=FOUNDERS.voters["a"])
    for file, reader in ((EXPORT, read_cluster_file), (member, read_member_file)):
        assert read(encode_file(file).decode().replace("\n", newline).encode(encoding), reader) == file


def test_truncated_file_is_refused(read):
    for length in range(0, len(TEXT) - 1, 97):
        with pytest.raises(ConfigurationError, match=r"file\.json"):
            read(TEXT[:length].encode())


@pytest.mark.parametrize(
    "change",
    [
        {"format": "p2pfl-node cluster 2"},
        {"format": "p2pfl-node member 1"},
        {"founders": {}},
        {"founders": {"a": {"address": "a 1 2"}}},
        {"changes": ["AAAA"]},
        {"changes": ["not base64"]},
        {"other": 1},
    ],
    ids=str,
)
def test_damaged_file_is_refused(read, change):
    with pytest.raises(ConfigurationError):
        read(json.dumps(json.loads(TEXT) | change).encode())


def test_duplicate_key_is_refused(read):
    with pytest.raises(ConfigurationError):
        read(TEXT.replace('"name": "demo"', '"name": "other", "name": "demo"').encode())


def test_fingerprint_covers_name_and_every_founder_but_not_changes():
    a = FOUNDERS.voters["a"]
    records = (
        replace(a, address="other 1 2"),
        replace(a, consensus_key=b"other"),
        *(replace(a, anchor=replace(a.anchor, **each)) for each in ({"subject": "CN=x"}, {"root": b"x"})),
        replace(a, anchor=replace(a.anchor, intermediates=(b"x",))),
    )
    founders = [
        FOUNDERS.without("a").voters,
        FIVE.voters,
        *(FOUNDERS.with_record("a", each).voters for each in records),
    ]
    files = [EXPORT, replace(EXPORT, name="other"), *(replace(EXPORT, founders=each) for each in founders)]
    assert len({file.fingerprint for file in files}) == len(files)
    assert ClusterFile(name="demo", founders=dict(reversed(FOUNDERS.voters.items()))).fingerprint == EXPORT.fingerprint


def test_export_leads_from_founders_to_latest_members():
    assert ClusterFile.from_history("demo", VoterHistory(FOUNDERS, CHANGES)) == EXPORT
    EXPORT.verify(VoteVerifier("demo"))
    assert EXPORT.latest == LATEST


def test_cluster_with_shared_ca_has_no_export():
    for members in (make_membership("abcd"), export().migration):
        with pytest.raises(OperatorError):
            ClusterFile.from_history("demo", VoterHistory(members))


OUTSIDERS = Membership({name: new_record(name) for name in "abcd"}, {}, True)
FORGERIES = {
    "reordered": [CHANGES[1], CHANGES[0], CHANGES[2]],
    "omitted": [CHANGES[0], CHANGES[2]],
    "signed by too few": [certify(10, FOUNDERS, FIVE, "ab")],
    "signed by other keys": [certify(10, OUTSIDERS, OUTSIDERS)],
    "signed for another cluster": [certify(10, FOUNDERS, FIVE, cluster="other")],
    "only prepared": [certify(10, FOUNDERS, FIVE, kind="held")],
    "other entry": [replace(CHANGES[0], entry=certify(10, FOUNDERS, OUTSIDERS).entry)],
    "earlier index": [CHANGES[0], certify(5, FIVE, REKEYED)],
    "two steps": [certify(10, FOUNDERS, REKEYED)],
    "back to a shared CA": [certify(10, FOUNDERS, make_membership("abcd"))],
    "signed by the previous voter set": [*CHANGES, certify(40, REKEYED, LATEST.without("c"))],
    "signed by a retired voter set": [*CHANGES, certify(40, FIVE, LATEST.without("c"))],
}


@pytest.mark.parametrize("name", FORGERIES)
def test_forged_change_is_refused(read, name):
    with pytest.raises(OperatorError):
        read(encode_file(export(*FORGERIES[name]))).verify(VoteVerifier("demo"))
