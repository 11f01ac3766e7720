"""Targets that feed a Raft core arbitrary messages from a member, or start it from arbitrary files.

An undocumented exception would stop consensus on that node.
"""

import contextlib
import copy
import functools
import random
from pathlib import Path

import msgspec

from appliance.cluster.consensus import wal
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.pki.consensus_signer import ConsensusSigner
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.messages import decode
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import Monotonic
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.harness import HEARTBEAT, TIMEOUT, RaftCluster

MEMBERS = ("node1", "node2", "node3")


@functools.cache
def cluster() -> RaftCluster:
    """Return a cluster in which a is leader, b and c are followers, and d is partitioned and requests pre-votes."""
    bench = RaftCluster(4, bft_mode=True)
    bench.campaign("a")
    bench.advance(2 * HEARTBEAT)
    bench.propose("a", b"one")
    bench.down = {"d"}
    bench.advance(3 * TIMEOUT)
    bench.nodes["d"].tick(bench.now)
    bench.nodes["d"].ready()
    return bench


def member(content: bytes) -> None:
    """Deliver a consensus message from a member to a leader, a follower and a candidate."""
    try:
        message = decode(content)
    except RemoteError:
        return
    bench = cluster()
    for node, sender in (("a", "b"), ("b", "a"), ("d", "b")):
        raft = copy.deepcopy(bench.nodes[node])
        with contextlib.suppress(RemoteError):
            raft.step(sender, message, bench.now)
        raft.ready()
        raft.tick(Monotonic(max(bench.now, min(raft.next_deadline, bench.now + 1))))
        raft.ready()


def begin(log: ConsensusLog) -> Raft:
    """Start a Raft core from the recovered log."""
    return Raft(
        node="node1",
        bootstrap=make_membership(MEMBERS),
        settings=Consensus(),
        hard_state=log.hard_state,
        persisted=log.recovered,
        random=random.Random(1),
        now=Monotonic(0.0),
        keys=VirtualKeys("node1"),
    )


def voters(content: bytes, scratch: Path) -> None:
    """Fuzz the voter history file: wrapped in a valid frame, or raw."""
    directory = scratch / "voters"
    directory.mkdir(exist_ok=True)
    (directory / "vote").write_bytes(wal.encode_frame(msgspec.msgpack.encode([("vote", 3, None)])))
    for each in (content, wal.encode_frame(content)):
        (directory / "voters").write_bytes(each)
        try:
            with ConsensusLog(directory) as log:
                raft = begin(log)
        except StateError:
            continue
        raft.tick(Monotonic(min(raft.next_deadline, 10.0)))
        raft.ready()


def certificates(content: bytes, identity: NodeIdentity, scratch: Path) -> None:
    """Fuzz a certificate sent by a member, and the file of known certificates: wrapped in a valid frame, or raw."""
    file = scratch / "certificates"
    for written in (b"", content, wal.encode_frame(content)):
        file.write_bytes(written) if written else file.unlink(missing_ok=True)
        try:
            signer = ConsensusSigner(lambda: identity, lambda: identity.trust, "demo", file)
        except StateError:
            continue
        with contextlib.suppress(RemoteError):
            signer.add_certificate(content)
        before = signer.certificates
        assert ConsensusSigner(lambda: identity, lambda: identity.trust, "demo", file).certificates == before
