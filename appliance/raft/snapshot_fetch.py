"""Snapshots that a node fetches, because its leader's log no longer has the entries that it needs (paper, 7)."""

import random

from appliance.common.ids import NodeName
from appliance.raft.messages import Hash
from appliance.raft.quorum_certificates import Voters
from appliance.raft.snapshot import Snapshot, digest_of_snapshot


class FetchedSnapshots:
    """The latest snapshot of each voter that gave one. Any of them may lie, so it takes several equal ones."""

    def __init__(self, node: NodeName, voters: Voters, random: random.Random) -> None:
        self._node = node
        self._voters = voters
        self._random = random
        self._digests: dict[NodeName, Hash] = {}

    def choose(self, leader: NodeName) -> tuple[NodeName, ...]:
        """Return whom to ask for a snapshot: so many that one of them does not lie; others each time."""
        voters = self._voters.latest
        others = sorted(voters.voters.keys() - {leader, self._node})
        return leader, *self._random.sample(others, min(voters.liars, len(others)))

    def confirm(self, sender: NodeName, snapshot: Snapshot) -> bool:
        """Take in a voter's snapshot; say whether so many voters gave the same that one of them does not lie."""
        voters = self._voters.latest
        if sender not in voters.voters:
            return False
        digest = self._digests[sender] = digest_of_snapshot(snapshot)
        if sum(self._digests.get(voter) == digest for voter in voters.voters) <= voters.liars:
            return False
        self._digests.clear()
        return True
