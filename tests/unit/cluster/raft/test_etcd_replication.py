"""Replication and commit tests adapted from etcd's ``raft_test.go`` and ``testdata``.

Covered elsewhere: tests that cite the paper (``test_paper``); ``TestSingleNodeCommit`` (``test_elections``).

Not applicable:

- ``TestProgressLeader``: the leader does not track its own progress.
- ``TestBcastBeat``: heartbeats carry no commit index. A commit QC commits on each node whose log matches it.
- ``TestUncommittedEntryLimit``, flow control by bytes: entries and messages have size limits, the window counts
  entries, and a leader without a quorum rejects proposals after an election timeout.
- ``TestProposalByProxy``: followers don't forward; callers contact the leader.
- ``TestRecvMsgUnreachable``: no such report; a loss is detected by the lack of progress between two heartbeats.
- ``async_storage_writes*.txt``, ``TestRawNode*``: one ``Ready`` at a time, executed in order.
"""

import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import unchained_point
from appliance.cluster.raft.leader import MAX_INFLIGHT_ENTRIES
from appliance.cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryId,
    Index,
    QuorumCertificate,
    RaftMessage,
)
from appliance.common.ids import NodeName, Term
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    QC_RETRY,
    T0,
    TIMEOUT,
    RaftCluster,
    acknowledge,
    cluster_with_leader,
    follow,
    make_append,
    make_entries,
    make_leader,
    make_raft,
)


def appends(raft: Raft, to: str) -> list[AppendEntries]:
    """Drain a core's output, and return its ``AppendEntries`` to one node."""
    return [m for name, m in raft.ready().messages if name == to and isinstance(m, AppendEntries)]


# --- the leader's view of a follower ----------------------------------------------------------------------------------


def test_leader_sends_one_probe_per_heartbeat_until_logs_match() -> None:
    """etcd ``TestProgressPaused``, ``TestSendAppendForProgressProbe``."""
    raft = make_leader(2)
    for _ in range(3):
        raft.propose(b"x", T0)
    assert appends(raft, "b") == []
    raft.tick(raft.next_deadline)
    (probe,) = appends(raft, "b")
    assert (probe.previous.index, len(probe.entries)) == (0, 5), "the heartbeat carries all entries"


def test_leader_sends_each_proposal_immediately_once_logs_match() -> None:
    """etcd ``TestSendAppendForProgressReplicate``, ``TestLeaderIncreaseNext``."""
    raft = make_leader(2)
    acknowledge(raft, "b")
    raft.ready()
    for number in range(10):
        raft.propose(b"x", T0)
        (message,) = appends(raft, "b")
        assert [entry.index for entry in message.entries] == [3 + number]


def test_leader_sends_next_entry_only_to_followers_that_replied() -> None:
    """etcd ``TestMsgAppRespWaitReset``."""
    raft = make_leader(3)
    acknowledge(raft, "b")
    raft.ready()
    raft.propose(b"x", T0)
    ready = raft.ready()
    assert [to for to, m in ready.messages if isinstance(m, AppendEntries) and m.entries] == ["b"]
    acknowledge(raft, "c", upto=2)
    (message,) = appends(raft, "c")
    assert [entry.index for entry in message.entries] == [3]


def test_progress_flow_control() -> None:
    """etcd ``TestProgressFlowControl``, ``TestMsgAppFlowControlFull``, ``...MoveForward``, ``replicate_pause.txt``."""
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    raft.ready()
    for _ in range(MAX_INFLIGHT_ENTRIES + 20):
        raft.propose(b"x", T0)
    sent = [entry.index for message in appends(raft, "b") for entry in message.entries]
    assert sent == list(range(3, 3 + MAX_INFLIGHT_ENTRIES))
    acknowledge(raft, "b", upto=12)
    sent = [entry.index for message in appends(raft, "b") for entry in message.entries]
    assert sent == list(range(3 + MAX_INFLIGHT_ENTRIES, 23 + MAX_INFLIGHT_ENTRIES)), (
        "one full batch, without duplicates"
    )
    acknowledge(raft, "b", upto=7)
    assert appends(raft, "b") == [], "an older acknowledgement frees nothing"


def test_heartbeat_resends_entries_until_acknowledged() -> None:
    """etcd ``TestHandleHeartbeatResp``, ``TestProgressResumeByHeartbeatResp``, ``heartbeat_resp_recovers...txt``."""
    raft = make_leader(2)
    for _ in range(3):
        raft.tick(raft.next_deadline)
        (probe,) = appends(raft, "b")
        assert [entry.index for entry in probe.entries] == [1, 2], "resent until acknowledged"
    acknowledge(raft, "b")
    raft.ready()
    raft.tick(raft.next_deadline)
    (heartbeat,) = appends(raft, "b")
    assert (heartbeat.previous.index, heartbeat.entries) == (2, ())


@pytest.mark.parametrize(
    ("reply", "previous"),
    [
        (AppendEntriesReply(2, False, 5, 0, (1, 5)), None),  # stale: matches no probe
        (AppendEntriesReply(2, False, 2, 0, (1, 1)), 1),
        (AppendEntriesReply(2, True, 4, 0), 4),
        (AppendEntriesReply(2, True, 0, 0), None),  # replies to a keep-alive, not to the probe
    ],
)
def test_append_reply_determines_next_append(reply: AppendEntriesReply, previous: Index | None) -> None:
    """etcd ``TestLeaderAppResp``: replies to the first probe, which starts after entry 2."""
    raft = make_leader(3, make_entries(1, 1))
    raft.propose(b"x", T0)
    raft.step("b", reply, T0)
    assert [m.previous.index for m in appends(raft, "b")][:1] == ([] if previous is None else [previous])
    assert raft.log.commit == 0, "only signatures commit"


@pytest.mark.parametrize(
    ("leader", "follower", "hint", "after"),
    [
        ((1, 2, 2, 4, 4, 4, 4), (1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3), (3, 7), (2, 3)),
        ((1, 2, 2, 3, 4, 4, 4, 5), (1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3), (3, 8), (3, 4)),
        ((1, 1, 1, 1), (1, 2, 2, 4), (1, 1), (1, 1)),
        ((1, 1, 1, 1, 1, 1), (1, 2, 2, 4), (1, 1), (1, 1)),
        ((1, 1, 1, 1), (1, 2, 2, 4, 4, 4), (1, 1), (1, 1)),
        ((1, 1, 1, 4, 5), (1, 1, 1, 4), (4, 4), (4, 4)),
        ((2, 5, 5, 5, 5, 5, 5, 5, 5), (2, 4, 4, 4, 4, 4), (4, 6), (2, 1)),
        ((2, 2, 2, 2, 2), (2, 4, 4, 4, 4, 4, 4, 4), (2, 1), (2, 1)),
    ],
)
def test_fast_log_rejection(
    leader: tuple[Term, ...], follower: tuple[Term, ...], hint: EntryId, after: EntryId
) -> None:
    """etcd ``TestFastLogRejection``, ``probe_and_replicate.txt``: one rejection skips all entries that can't match."""
    a = make_leader(3, make_entries(*leader), HardState(8))
    b = make_raft("b", 3, make_entries(*follower))
    follow(b, "a", 9)
    a.tick(a.next_deadline)
    (probe,) = appends(a, "b")
    assert probe.previous.index == len(leader)
    b.step("a", probe, T0)
    ((_, reply),) = b.ready().messages
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.accepted, reply.hint) == (False, hint)
    a.step("b", reply, T0)
    (retry,) = appends(a, "b")
    assert retry.previous.entry_id == after


def test_log_replication_with_reordered_message() -> None:
    """etcd ``TestLogReplicationWithReorderedMessage``: a late rejection causes a resend, as it may mean a rollback."""
    a, b = make_leader(2), make_raft("b", 2)
    acknowledge(a, "b")
    follow(b, "a", 1)
    b.step("a", make_append(b, *a.log.entries(1, 2)), T0)
    a.ready()
    b.ready()
    messages = []
    for data in (b"1", b"2"):
        a.propose(data, T0)
        messages += appends(a, "b")
    for message in reversed(messages):
        b.step("a", message, T0)
    rejection, accepted = (m for _, m in b.ready().messages if isinstance(m, AppendEntriesReply))
    assert (rejection.accepted, accepted.accepted) == (False, True)
    a.step("b", accepted, T0)
    a.step("b", rejection, T0)
    b.step("a", appends(a, "b")[-1], T0)
    ready = b.ready()
    assert (ready.truncate_from, [entry.index for entry in ready.entries]) == (None, [4])


def test_new_leader_does_not_resend_entries_that_followers_have() -> None:
    """Section 5.3: the leader starts after its own last entry, and backs off only on a rejection."""
    log = make_entries(*[1] * 300)
    cluster = RaftCluster(3, dict.fromkeys("abc", log))
    cluster.campaign("a")
    cluster.advance(TIMEOUT)
    sent = {m.previous.index for _, to, m in cluster.sent if isinstance(m, AppendEntries)}
    assert (cluster.nodes["c"].log.commit, min(sent)) == (302, 300)


def test_keep_alive_reply_does_not_rewind_follower_progress() -> None:
    """The keep-alives that a leader sends during its first write refer only to index 0."""
    raft = make_leader(3, make_entries(*[1] * 300))
    for to, message in raft.keep_alive():
        assert isinstance(message, AppendEntries)
        raft.step(to, AppendEntriesReply(2, True, message.previous.index, 0), T0)
    assert appends(raft, "b") == []
    acknowledge(raft, "b")
    raft.propose(b"x", T0)
    assert (appends(raft, "b")[-1].previous.index, raft.log.commit) == (302, 302)


# --- commitment -------------------------------------------------------------------------------------------------------


def test_log_replication_across_leader_change() -> None:
    """etcd ``TestLogReplication``, its second case."""
    cluster = cluster_with_leader(3)
    cluster.propose("a", b"1")
    cluster.down = {"a"}
    cluster.campaign("b")
    cluster.down = set()
    cluster.propose("b", b"2")
    cluster.advance(3 * HEARTBEAT + QC_RETRY)
    assert cluster.data("a") == cluster.data("b") == cluster.data("c") == [b"1", b"2"]


def half_replicated() -> RaftCluster:
    """Return a cluster of five in which entries 3 and 4 of a's term are on a and b only."""
    cluster = cluster_with_leader(5)
    cluster.cut("a", "c", "d", "e")
    cluster.propose("a", b"1", b"2")
    assert cluster.nodes["a"].log.commit == 2
    cluster.cuts.clear()
    cluster.down = {"a"}
    return cluster


def test_new_leader_truncates_unprepared_entries() -> None:
    """etcd ``TestCannotCommitWithoutNewTermEntry``, ``TestCommitWithoutNewTermEntry``; etcd commits them instead."""
    cluster = half_replicated()
    cluster.campaign("b")
    assert cluster.nodes["b"].log.commit == cluster.nodes["b"].log.last_index == 3
    cluster.propose("b", b"3")
    assert cluster.data("c") == cluster.data("b") == [b"3"]


@pytest.mark.parametrize(
    ("size", "down", "commits"), [(3, "", True), (3, "c", True), (3, "bc", False), (5, "bc", True)]
)
def test_proposal_is_committed_only_with_majority(size: int, down: str, commits: bool) -> None:
    """etcd ``TestProposal``."""
    cluster = cluster_with_leader(size)
    cluster.down = set(down)
    cluster.propose("a", b"x")
    assert cluster.data("a") == ([b"x"] if commits else [])


@pytest.mark.parametrize(
    ("acked", "commit"),
    [
        *[("3", 3), ("2", 2), ("1", 0), ("00", 0), ("10", 0), ("11", 0), ("20", 2), ("32", 3)],
        *[("300", 0), ("330", 3), ("310", 0), ("222", 2), ("3300", 3), ("3100", 0), ("2200", 2)],
    ],
)
def test_commit_index_is_highest_current_term_entry_signed_by_majority(acked: str, commit: Index) -> None:
    """etcd ``TestCommit``. Only entry 1 is from an earlier term."""
    raft = make_leader(len(acked) + 1, make_entries(1))
    for _ in range(3):  # signatures are collected for one log point at a time
        for name, upto in zip("bcde", acked, strict=False):
            acknowledge(raft, name, upto=int(upto))
    assert raft.log.commit == commit


@pytest.mark.parametrize(
    ("previous", "terms", "last_index", "accepted"),
    [
        ((3, 2), (), 2, False),
        ((2, 3), (), 2, False),
        ((1, 1), (), 2, True),
        ((0, 0), (3,), 1, True),
        ((2, 2), (3, 3), 4, True),
        ((2, 2), (3,), 3, True),
        ((1, 1), (3,), 2, True),
        ((1, 1), (2,), 2, True),
        ((2, 2), (), 2, True),
    ],
)
def test_follower_accepts_append_only_if_previous_entry_matches(
    previous: EntryId, terms: tuple[Term, ...], last_index: Index, accepted: bool
) -> None:
    """etcd ``TestHandleMsgApp``: figure 2, AppendEntries receiver. Its log has entries of terms 1 and 2."""
    raft = make_raft("a", 3, make_entries(1, 2))
    follow(raft, "b", 3)
    new = [Entry(index, term, "data", b"%d" % index) for index, term in enumerate(terms, previous[1] + 1)]
    if 3 in terms:
        new[0] = Entry(previous[1] + 1, 3, "leads", b"b")
    raft.step("b", AppendEntries(3, unchained_point(previous), raft.voters.key, tuple(new)), T0)
    reply = raft.ready().messages[0][1]
    assert isinstance(reply, AppendEntriesReply)
    assert (raft.log.last_index, reply.accepted) == (last_index, accepted)


def test_replayed_messages_never_decrease_commit_index() -> None:
    """etcd ``TestHandleHeartbeat``, ``commit_index_regression.txt``."""
    cluster = cluster_with_leader(3)
    cluster.propose("a", b"1", b"2")
    old = [
        message
        for sender, to, message in cluster.sent
        if to == "b" and isinstance(message, QuorumCertificate | AppendEntries)
    ]
    for message in old:
        cluster.nodes["b"].step("a", message, cluster.now)
    assert (cluster.nodes["b"].log.commit, cluster.nodes["b"].log.last_index) == (4, 4)


def test_heartbeat_resends_lost_commit_qc() -> None:
    """etcd ``lagging_commit.txt``."""
    cluster = cluster_with_leader(3)

    def is_lost(_sender: NodeName, to: NodeName, message: RaftMessage) -> bool:
        return to == "c" and isinstance(message, QuorumCertificate) and message.vote.kind == "sure"

    cluster.should_drop = is_lost
    cluster.propose("a", b"x")
    assert [cluster.nodes[name].log.commit for name in "abc"] == [3, 3, 2]
    cluster.should_drop = lambda _sender, _to, _message: False
    cluster.advance(1.5 * HEARTBEAT + QC_RETRY)
    assert cluster.nodes["c"].log.commit == 3
