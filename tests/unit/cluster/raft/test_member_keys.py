"""Votes under consensus keys: a change of key is a voter change, and a restored node abstains."""

import pytest

from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import QuorumCertificate, RequestVote, RequestVoteReply, SignedVote, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote, verify_qc
from appliance.protocol.members import Anchor, MemberRecord
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.harness import HEARTBEAT, TIMEOUT, RaftCluster, cluster_with_leader


def record(name, key=b"first"):
    return MemberRecord(name, Anchor(name, name.encode()), key)


def anchored(names):
    return Membership({name: record(name) for name in names}, {}, True)


def led_by_a(members):
    cluster = RaftCluster(len(members.voters))
    for name in members.voters:
        cluster.replace_disk(name, Disk(members))
    cluster.campaign("a")
    cluster.advance(2 * HEARTBEAT)
    return cluster


def change(cluster, members):
    cluster.nodes["a"].propose_membership(members, cluster.now)
    cluster.advance(2 * HEARTBEAT)
    assert cluster.nodes["a"].committed_members == members


def certify(voters, signing_keys):
    vote = Vote("vote", voters.key, GENESIS, 9, "b")
    content = encode_vote(vote)
    return QuorumCertificate(vote, {n: VirtualKeys(n).sign(content, signing_keys.consensus_key(n)) for n in "bcd"})


def test_vote_counts_only_under_key_of_voter_set_that_it_names():
    old = anchored("abcd")
    new = old.with_record("d", record("d", b"second"))
    assert old.key != new.key
    assert verify_qc(certify(new, new), new, new.quorum, VirtualKeys("a"))
    for keys in (old, make_membership("abcd")):
        assert not verify_qc(certify(new, keys), new, new.quorum, VirtualKeys("a"))


def test_previous_keys_count_until_next_change():
    shared = make_membership("abcd")
    cluster = led_by_a(shared)
    voters = cluster.nodes["c"]._voters
    migration = Membership({n: MemberRecord(n, Anchor(n, n.encode()), b"first", True) for n in "abcd"}, {}, True)
    change(cluster, migration)
    assert voters.verify(certify(shared, shared))
    change(cluster, migration.with_record("a", record("a")))
    assert not voters.verify(certify(shared, shared))


def test_key_change_is_one_step_and_anchors_are_irreversible():
    old = anchored("abcd")
    new = old.with_record("d", record("d", b"second"))
    assert old.can_transition_to(new)
    assert not old.can_transition_to(new.without("a"))
    assert not old.can_transition_to(make_membership("abcd"))


@pytest.mark.parametrize(("size", "may_sign"), [(4, False), (5, True)])
def test_node_signs_for_previous_voters_only_if_they_tolerate_as_many_faults(size, may_sign):
    """Otherwise a Byzantine leader and one correct node would stay a quorum after a restore among four."""
    members = anchored("abcde"[:size])
    cluster, demoted = led_by_a(members), members.with_demoted("d")
    cluster.nodes["a"].propose_membership(demoted, cluster.now)
    cluster.advance(4 * HEARTBEAT)
    follower = cluster.nodes["b"]
    assert (len(follower.voter_history.changes), follower.committed_members) == (2, members)
    assert follower._certified.may_sign(demoted.key, follower.log.last_point) == may_sign


def signs(message):
    return isinstance(message, SignedVote | RequestVote) or (isinstance(message, RequestVoteReply) and message.granted)


def test_abstaining_node_replicates_but_neither_signs_nor_campaigns():
    cluster = led_by_a(anchored("abcd"))
    cluster.nodes["d"].set_abstaining(abstains=True)
    cluster.sent.clear()
    cluster.propose("a", b"x")
    assert cluster.data("d") == [b"x"]
    cluster.down.add("a")
    cluster.advance(10 * TIMEOUT)
    assert not cluster.leaders() - {"a"}
    assert not [message for sender, _, message in cluster.sent if sender == "d" and signs(message)]
    cluster.nodes["d"].set_abstaining(abstains=False)
    cluster.advance(10 * TIMEOUT)
    assert cluster.leaders() - {"a"}


def test_abstaining_node_without_a_leader_learns_the_voter_changes_that_it_has_missed():
    cluster = cluster_with_leader(3)
    cluster.down.add("c")
    cluster.join("d")
    cluster.nodes["a"].add_learner("d", "d", cluster.now)
    cluster.advance(2 * TIMEOUT)
    cluster.nodes["a"].transfer_leadership(cluster.now, "d")
    cluster.advance(2 * HEARTBEAT)

    cluster.start("c").set_abstaining(abstains=True)
    cluster.down.clear()
    cluster.cut("c", "d")  # the mesh accepts only the members that a node knows
    cluster.advance(2 * TIMEOUT)
    cluster.ping_all()
    assert "d" in cluster.nodes["c"].voters.voters


def test_abstention_is_waived_if_quorum_needs_every_voter():
    cluster = led_by_a(anchored("ab"))
    cluster.nodes["b"].set_abstaining(abstains=True)
    cluster.propose("a", b"x")
    assert cluster.data("a") == [b"x"]
