"""Fetching of snapshots by a follower that needs entries which its leader has compacted (Raft paper, 7)."""

import random

from appliance.cluster.raft.messages import Hash
from appliance.cluster.raft.quorum_certificates import Voters
from appliance.cluster.raft.snapshot import Snapshot, hash_snapshot
from appliance.common.ids import NodeName


class FetchedSnapshots:
    """Compares the snapshots that a follower fetches. Any voter may be Byzantine, so f + 1 must send the same one."""

    def __init__(self, node: NodeName, voters: Voters, random: random.Random) -> None:
        self._node = node
        self._voters = voters
        self._random = random
        self._digests: dict[NodeName, Hash] = {}

    def choose_sources(self, leader: NodeName) -> tuple[NodeName, ...]:
        """Return the nodes to fetch from: the leader and f random other voters, so that at least one is correct."""
        voters = self._voters.latest
        others = sorted(voters.voters.keys() - {leader, self._node})
        count = min(voters.max_faulty, len(others))
        chosen = self._random.sample(others, count)
        return (leader, *chosen)

    def confirm(self, sender: NodeName, snapshot: Snapshot) -> bool:
        """Record a voter's snapshot, and return whether f + 1 voters have sent the same one."""
        voters = self._voters.latest
        if sender not in voters.voters:
            return False

        digest = hash_snapshot(snapshot)
        self._digests[sender] = digest
        agreeing = [voter for voter in voters.voters if self._digests.get(voter) == digest]
        if len(agreeing) <= voters.max_faulty:
            return False
        self._digests.clear()
        return True
