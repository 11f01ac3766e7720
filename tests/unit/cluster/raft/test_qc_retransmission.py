"""Heartbeats repeat a quorum certificate or an entry only once a follower's confirmation is overdue."""

import pytest

from appliance.cluster.raft.leader import QC_OVERDUE_HEARTBEATS
from appliance.cluster.raft.messages import COMMIT, PREPARE, AppendEntries, AppendEntriesReply, QuorumCertificate
from tests.unit.cluster.raft.harness import HEARTBEAT, QC_RETRY, cluster_with_leader


def test_qcs_that_arrive_are_sent_once():
    cluster = cluster_with_leader(3)
    cluster.advance(5 * HEARTBEAT)
    cluster.sent.clear()

    cluster.propose("a", b"x")
    cluster.advance(5 * HEARTBEAT)
    qcs = [message for _, to, message in cluster.sent if to == "b" and isinstance(message, QuorumCertificate)]
    assert [qc.vote.kind for qc in qcs] == [PREPARE, COMMIT]


def test_entry_is_repeated_at_the_second_heartbeat_without_a_reply():
    cluster = cluster_with_leader(3)
    cluster.advance(2.5 * HEARTBEAT)
    cluster.sent.clear()
    cluster.should_drop = lambda sender, _, message: sender == "b" and isinstance(message, AppendEntriesReply)
    cluster.propose("a", b"x")

    for copies in (1, 2):
        cluster.advance(HEARTBEAT)
        appends = [message for _, to, message in cluster.sent if to == "b" and isinstance(message, AppendEntries)]
        assert sum(len(append.entries) for append in appends) == copies


@pytest.mark.parametrize("kind", [PREPARE, COMMIT])
def test_lost_qc_is_repeated(kind):
    cluster = cluster_with_leader(3)
    cluster.should_drop = lambda _, __, message: isinstance(message, QuorumCertificate) and message.vote.kind == kind
    cluster.propose("a", b"x")
    assert cluster.data("b") == []

    cluster.should_drop = lambda *_: False
    cluster.advance(1.5 * HEARTBEAT + QC_RETRY)
    assert cluster.data("b") == [b"x"]


def test_follower_gets_repeated_qcs_although_newer_ones_keep_replacing_them():
    cluster = cluster_with_leader(3)
    for _ in range(QC_OVERDUE_HEARTBEATS + 2):
        cluster.should_drop = lambda _, to, message: to == "b" and isinstance(message, QuorumCertificate)
        cluster.propose("a", b"x")
        cluster.should_drop = lambda *_: False
        cluster.advance(HEARTBEAT)
    assert cluster.data("b")
