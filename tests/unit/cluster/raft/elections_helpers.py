"""What ``test_elections.py`` shares with other tests."""

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.messages import (
    Entry,
    QuorumCertificate,
    RequestVoteReply,
    Vote,
)
from appliance.common.ids import Monotonic
from tests.unit.cluster.raft.harness import (
    T0,
    TIMEOUT,
    follow,
    make_append,
    make_qc,
    make_raft,
)

LEASE_EXPIRED = Monotonic(3 * TIMEOUT)
"""A time at which a lease renewed at T0 has expired."""


def granted(raft: Raft) -> list[bool]:
    """Drain a core's output, and return whether it granted each vote request."""
    return [message.granted for _, message in raft.ready().messages if isinstance(message, RequestVoteReply)]


def follower_with_prepare_qc() -> tuple[Raft, QuorumCertificate]:
    """Return core a of three, following b in term 1, and the prepare QC of its only entry."""
    raft = make_raft("a", 3)
    follow(raft, "b", 1)
    raft.step("b", make_append(raft, Entry(1, 1, "leads", b"b")), T0)
    qc = make_qc(Vote("held", raft.voters.key, raft.log.last_point), "b", "c")
    raft.step("b", qc, T0)
    raft.ready()
    return raft, qc
