"""A cluster of consensus drivers on loopback, and a polling helper with a timeout."""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from appliance.cluster.consensus.driver import SNAPSHOT_INTERVAL_ENTRIES, ConsensusDriver
from appliance.cluster.pki.consensus_signer import ConsensusSigner
from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.fault_detection import Equivocation
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import (
    AppendEntries,
    Entry,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    TimeoutNow,
    Vote,
    encode,
)
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import CertifiedEntries, Role
from appliance.common.clock import system_clock
from appliance.common.ids import MAX_TERM, NodeName, Term
from appliance.protocol.settings import Cluster, Consensus, Member
from tests.ports import free_ports
from tests.simulated.raft.keys import VirtualKeys
from tests.udp_transport import UdpTransport
from tests.unit.cluster.raft.harness import deferring_validator

RELAXED_SETTINGS = Consensus(election_timeout_s=1.5)
"""All nodes share one process. With the default timeout, a busy machine would cause spurious elections."""


def free_cluster(size: int) -> Cluster:
    """Return a cluster whose UDP ports were free a moment ago."""
    first_port = free_ports(size)
    members = {f"node{i}": Member(host="127.0.0.1", consensus_port=first_port + i) for i in range(size)}
    return Cluster(name="test", members=members)


async def until(condition: Callable[[], bool], timeout_s: float = 20.0) -> None:
    """Poll until a condition holds; raise TimeoutError after ``timeout_s`` seconds."""
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110 - there is no event to wait on
            await asyncio.sleep(0.005)


class CertificateFreeKeys(VirtualKeys):
    """Keys that need no certificates. Replaces ``ConsensusSigner``."""

    needs_certificates = False

    @property
    def certificates(self) -> list[bytes]:
        return []

    def add_certificate(self, certificate: bytes) -> None:
        raise AssertionError("these tests use no certificates")


def forge_leadership_claims(byzantine: NodeName, voters: Membership, sign: Callable[[bytes], bytes]) -> list[bytes]:
    """Return messages that claim leadership of the maximum term. Only the Byzantine node has signed them."""
    vote = Vote("vote", voters.key, GENESIS, MAX_TERM, byzantine)
    election_qc = QuorumCertificate(vote, dict.fromkeys(voters.voters, sign(encode_vote(vote))))
    messages: list[RaftMessage] = [
        TimeoutNow(MAX_TERM, byzantine),
        RequestVote(MAX_TERM, False, MAX_TERM, MAX_TERM, voters.key, GENESIS, None, election_qc),
        election_qc,
        AppendEntries(MAX_TERM, GENESIS, voters.key),
    ]
    return [encode(message) for message in messages]


class Node:
    """A driver with a state machine that records its callbacks."""

    def __init__(
        self,
        cluster: Cluster,
        name: NodeName,
        directory: Path,
        others: "dict[NodeName, Node] | None" = None,
        compact_after: int = SNAPSHOT_INTERVAL_ENTRIES,
        *,
        joins: bool = False,
        signer: ConsensusSigner | None = None,
    ) -> None:
        self.name = name
        self.data: list[bytes] = []
        self.roles: list[tuple[Role, Term, NodeName | None]] = []
        self.members: frozenset[NodeName] = frozenset()
        self.restore_count = 0
        self.certified: list[tuple[CertifiedEntries, VoterHistory]] = []
        self.malformed: set[bytes] = set()
        """Payloads that ``is_well_formed`` rejects."""
        self.unverifiable: set[bytes] = set()
        """Payloads that the validator can't verify yet."""
        self._others = {} if others is None else others
        self.transport = UdpTransport(name, cluster.members)
        self.driver = ConsensusDriver(
            node=name,
            cluster=cluster,
            settings=RELAXED_SETTINGS,
            directory=directory / name,
            random=random.Random(),  # unseeded, so that each start has its own incarnation ID
            clock=system_clock,
            state_machine=self,
            transport=self.transport,
            signer=signer or CertificateFreeKeys(name),
            compact_after=compact_after,
            joins=joins,
        )

    async def start(self) -> None:
        await self.transport.__aenter__()
        await self.driver.__aenter__()

    async def stop(self) -> None:
        try:
            await self.driver.__aexit__(None, None, None)
        finally:
            await self.transport.__aexit__()

    def on_role_change(self, role: Role, term: Term, leader: NodeName | None) -> None:
        self.roles.append((role, term, leader))

    def on_committed(self, entries: tuple[Entry, ...]) -> None:
        self.data += [entry.data for entry in entries if entry.kind == "data"]

    def on_certified(self, certified: CertifiedEntries, voter_history: VoterHistory) -> None:
        self.certified.append((certified, voter_history))

    def on_equivocation(self, equivocation: Equivocation) -> None:
        raise AssertionError(equivocation)

    def on_members_change(self, members: Mapping[NodeName, Member]) -> None:
        self.members = frozenset(members)

    def is_well_formed(self, data: bytes) -> bool:
        return data not in self.malformed

    def validate(self, proposal):
        return deferring_validator(lambda entry: entry.data in self.unverifiable)(proposal)

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self.data)

    def restore(self, state: bytes) -> None:
        self.restore_count += 1
        self.data = msgspec.msgpack.decode(state, type=list[bytes])

    def before_restore(self, state: bytes, index: int) -> None:
        pass

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        """Fetch snapshots by a direct call instead of over the mesh. Stopped nodes don't respond."""
        for node in self._others.keys() & set(nodes):
            if (content := self._others[node].driver.snapshot()) is not None:
                self.driver.install_snapshot(node, content)

    @property
    def is_established_leader(self) -> bool:
        return self.raft.is_established_leader

    @property
    def raft(self) -> Raft:
        return self.driver._raft

    async def transfer_leadership(self) -> bool:
        return await self.driver._call(self.raft.transfer_leadership)


class LoopbackCluster:
    """Nodes that can be started and stopped individually. As a context manager, it stops the rest on exit."""

    def __init__(self, size: int, directory: Path, compact_after: int = SNAPSHOT_INTERVAL_ENTRIES) -> None:
        self.cluster = free_cluster(size)
        self.directory = directory
        self.compact_after = compact_after
        self.nodes: dict[NodeName, Node] = {}

    async def __aenter__(self) -> "LoopbackCluster":
        for name in self.cluster.members:
            await self.start(name)
        return self

    async def __aexit__(self, *_: object) -> None:
        for name in list(self.nodes):
            await self.stop(name)

    async def start(self, name: NodeName) -> Node:
        node = Node(self.cluster, name, self.directory, self.nodes, self.compact_after)
        await node.start()
        self.nodes[name] = node
        return node

    async def join(self, name: NodeName, member: Member) -> Node:
        """Start a node that is not a member yet. It knows the members, but they don't know it."""
        cluster = Cluster(name=self.cluster.name, members={**self.cluster.members, name: member})
        node = Node(cluster, name, self.directory, self.nodes, self.compact_after, joins=True)
        await node.start()
        self.nodes[name] = node
        return node

    async def stop(self, name: NodeName) -> None:
        await self.nodes.pop(name).stop()

    async def leader(self) -> NodeName:
        """Wait for an established leader."""
        await until(lambda: any(node.is_established_leader for node in self.nodes.values()))
        return next(name for name, node in self.nodes.items() if node.is_established_leader)
