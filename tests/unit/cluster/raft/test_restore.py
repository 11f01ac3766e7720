"""Elections after a node was restored from a backup, or lost its disk."""

import copy

import pytest
from msgspec.structs import replace

from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.messages import (
    COMMIT,
    PRE_VOTE,
    PREPARE,
    CertifiedConfigChange,
    QuorumCertificate,
    SignedVote,
    Vote,
)
from appliance.cluster.raft.ready import Role
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.unit.cluster.raft.harness import HEARTBEAT, TIMEOUT, RaftCluster, cluster_with_leader, make_qc


def restore(cluster, name, backup):
    cluster.disks[name] = backup
    return restart_abstaining(cluster, name)


def restart_abstaining(cluster, name):
    raft = cluster.start(name)
    raft.set_abstaining(abstains=True)
    return raft


def has_led(cluster, name):
    return any(change.role is Role.LEADER for change in cluster.role_changes[name])


def is_qc(message, kind):
    return isinstance(message, QuorumCertificate) and message.vote.kind == kind


def demote_and_promote_b(cluster):
    """Make a the only voter for a moment, as a restore of b does. Return a's backups, named after how far they got."""
    a = cluster.nodes["a"]
    backups = {"before the change": copy.copy(cluster.disks["a"])}

    def back_up(sender, _to, message):
        if sender == "b" and isinstance(message, SignedVote):
            backups.setdefault(
                "appended" if message.vote.kind == PREPARE else "prepared", copy.copy(cluster.disks["a"])
            )
        return False

    cluster.should_drop = back_up
    a.propose_membership(a.members.with_demoted("b"), cluster.now)
    cluster.advance(4 * HEARTBEAT)
    cluster.propose("a", b"later")
    assert len(cluster.nodes["b"].voter_history.changes) == 2
    return backups


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("backup", ["before the change", "appended", "prepared"])
def test_restored_node_does_not_lead_on_past_set_in_which_it_was_the_only_voter(backup, restarts):
    """With the change in the backup's log, the restored node even commits the past set."""
    cluster = cluster_with_leader(2)
    backups = demote_and_promote_b(cluster)
    demotion, _ = cluster.nodes["b"].voter_history.changes

    a = restore(cluster, "a", backups[backup])
    cluster.down.add("b")
    a.step("b", demotion, cluster.now)
    cluster.deliver_all()
    assert a.voters.voters.keys() == {"a"}
    assert (a.log.commit >= demotion.entry.index) == (backup != "before the change")

    if restarts:
        restart_abstaining(cluster, "a")
    cluster.advance(10 * TIMEOUT)
    assert not has_led(cluster, "a")

    cluster.down.clear()
    cluster.advance(10 * TIMEOUT)
    assert cluster.leaders() == {"b"}
    assert cluster.data("a") == [b"later"]


def test_restored_node_does_not_lead_on_past_set_that_its_log_has_left():
    """A node that installs a snapshot with both changes has neither in its voter history."""
    cluster = cluster_with_leader(2)
    backups = demote_and_promote_b(cluster)
    b = cluster.nodes["b"]
    demotion, _ = b.voter_history.changes
    b.compact(b.log.commit, b"state", keep=0)

    a = restore(cluster, "a", backups["before the change"])
    cluster.should_drop = lambda _sender, _to, message: isinstance(message, CertifiedConfigChange)
    cluster.advance(10 * TIMEOUT)
    assert b.is_established_leader

    cluster.down.add("b")
    a.step("b", demotion, cluster.now)
    assert a.voters.voters.keys() == {"a"}
    cluster.advance(10 * TIMEOUT)
    assert not has_led(cluster, "a")


@pytest.mark.parametrize("removed", ["a", "b"])
def test_restored_node_leads_if_it_was_the_only_voter_in_its_backup(removed):
    cluster = cluster_with_leader(2)
    cluster.nodes["a"].remove_member(removed, cluster.now)
    cluster.advance(2 * HEARTBEAT)
    cluster.down.add(removed)

    (remaining,) = {"a", "b"} - {removed}
    raft = restart_abstaining(cluster, remaining)
    cluster.advance(4 * TIMEOUT)
    assert raft.is_established_leader


@pytest.mark.parametrize("restarts", [False, True])
def test_restored_node_leads_if_it_has_since_signed_the_removal_of_the_other_voter(restarts):
    cluster = cluster_with_leader(2)
    restart_abstaining(cluster, "b")
    cluster.advance(2 * HEARTBEAT)
    cluster.nodes["a"].remove_member("a", cluster.now)
    cluster.deliver_all()

    if restarts:
        restart_abstaining(cluster, "b")
    cluster.advance(4 * TIMEOUT)
    assert cluster.nodes["b"].is_established_leader


def test_two_voters_elect_a_leader_if_the_restored_one_has_the_later_prepared_point():
    cluster = cluster_with_leader(2)
    cluster.should_drop = lambda _sender, _to, message: is_qc(message, PREPARE)
    cluster.propose("a", b"prepared on a")
    assert cluster.disks["a"].prepared > cluster.disks["b"].prepared

    restart_abstaining(cluster, "a")
    cluster.should_drop = lambda *_: False
    cluster.advance(10 * TIMEOUT)
    assert cluster.leaders() == {"b"}
    assert cluster.data("b") == [b"prepared on a"]


def test_restored_voter_votes_if_the_voters_that_certified_the_term_no_longer_count():
    cluster = cluster_with_leader(4)
    backup = copy.copy(cluster.disks["a"])
    cluster.nodes["a"].transfer_leadership(cluster.now, "b")
    cluster.advance(4 * HEARTBEAT)
    b = cluster.nodes["b"]
    for name in "cd":
        b.remove_member(name, cluster.now)
        cluster.advance(2 * HEARTBEAT)

    a = restore(cluster, "a", backup)
    for change in b.voter_history.changes:
        a.step("b", change, cluster.now)
    cluster.advance(10 * TIMEOUT)
    assert cluster.leaders() == {"b"}
    assert a.log.commit == b.log.commit


def test_erased_node_votes_if_it_learns_of_the_new_voters_before_its_own_promotion():
    """The candidate's term is certified by both voters, and its prepared point by the candidate alone."""
    cluster = cluster_with_leader(1)
    cluster.join("b")
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.advance(2 * HEARTBEAT)
    cluster.should_drop = lambda _sender, _to, message: isinstance(message, SignedVote)
    cluster.start("a")
    cluster.advance(4 * TIMEOUT)
    assert cluster.disks["a"].state.term_qc.signatures.keys() == {"a", "b"}
    assert cluster.disks["a"].state.prepared_qc.signatures.keys() == {"a"}

    cluster.should_drop = lambda *_: False
    cluster.replace_disk("b", Disk(make_membership("a")))
    cluster.start("a")
    cluster.campaign("a")
    cluster.advance(10 * TIMEOUT)
    assert cluster.nodes["a"].is_established_leader


@pytest.mark.parametrize("is_signed", [False, True])
def test_new_node_returns_to_its_configured_voters_only_for_a_change_that_they_have_signed(is_signed):
    cluster = cluster_with_leader(1)
    cluster.join("b")
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.advance(2 * HEARTBEAT)
    promotion = cluster.nodes["a"].voter_history.changes[-1]
    if not is_signed:
        promotion = replace(promotion, commit_qc=replace(promotion.commit_qc, signatures={"a": b"forged"}))

    cluster.replace_disk("b", Disk(make_membership("a")))
    b = cluster.nodes["b"]
    b.step("a", make_qc(Vote(PRE_VOTE, cluster.nodes["a"].voters.key, GENESIS, 2, "a"), "a", "b"), cluster.now)
    assert b.voter_history.first.voters.keys() == {"a", "b"}
    b.step("a", promotion, cluster.now)
    assert (promotion in b.voter_history.changes) == is_signed


def test_leader_resigns_if_a_quorum_needs_a_snapshot_that_only_it_has():
    cluster = RaftCluster(4, bft_mode=True)
    cluster.campaign("a")
    cluster.advance(2 * HEARTBEAT)
    backup = copy.copy(cluster.disks["c"])
    cluster.down.add("d")
    cluster.should_drop = lambda _sender, _to, message: is_qc(message, COMMIT)
    cluster.propose("a", b"committed on a")
    a = cluster.nodes["a"]
    a.compact(a.log.commit, b"state", keep=0)
    cluster.deliver_all()

    cluster.should_drop = lambda *_: False
    cluster.down.clear()
    cluster.replace_disk("c", backup)
    for name in "abd":
        cluster.start(name)
    cluster.campaign("a")
    assert cluster.leaders() == {"a"}

    cluster.advance(10 * TIMEOUT)
    assert [cluster.data(name) for name in "bcd"] == [[b"committed on a"]] * 3
