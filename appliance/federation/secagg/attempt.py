"""One attempt to sum the masked updates of a cohort: what has arrived, whether it has failed, and who is to blame."""

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Monotonic, NodeName
from appliance.common.timing import TransferActivity
from appliance.federation.secagg.shards import find_culprits
from appliance.protocol.secagg_messages import Cohort, ShardStatus

ATTEMPT_TIMEOUT_S = 6.0
"""The time for which the nodes that have not responded to a cohort may be silent. They are then excluded."""
REPORT_GRACE_S = 1.5
"""The time for which the leader waits for other owners to confirm that a member is silent."""


@dataclass(slots=True)
class Attempt:
    """The state of one attempt.

    Attributes:
        deadline: the time at which the attempt fails even though it is making progress.
        responded_at: when the cohort was announced, or a node last responded. Repeated responses do not count.
        absent: the reasons why sites were absent when the cohort was chosen. They may have recovered since.
        needs_ranges: whether range agreement precedes masking.
        sent_ranges: members whose inputs to range agreement have arrived.
        masked: members whose masked updates are ready to be pulled.
        confirmed: holders outside the cohort's members that have confirmed their shares.
        missing: for each holder, the members whose shares it reports as missing.
        shards: the latest report of each owner whose shard takes time.
        silent_at: when an owner first gave up on a member, or the leader on an owner; infinity until then.
        lost_owners: the owners whose shard the leader could not get.
        is_extended: whether an outage has postponed the deadline.
        is_summed: whether the leader has stored the sum of all shards.
    """

    cohort: Cohort
    deadline: Monotonic
    responded_at: Monotonic
    absent: dict[NodeName, Absence]
    needs_ranges: bool
    sent_ranges: set[NodeName] = field(default_factory=set)
    masked: set[NodeName] = field(default_factory=set)
    confirmed: set[NodeName] = field(default_factory=set)
    missing: dict[NodeName, frozenset[NodeName]] = field(default_factory=dict)
    shards: dict[NodeName, ShardStatus] = field(default_factory=dict)
    silent_at: float = math.inf
    lost_owners: set[NodeName] = field(default_factory=set)
    is_extended: bool = False
    is_summed: bool = False

    def record(self, responses: set[NodeName], node: NodeName, now: Monotonic) -> None:
        """Add a node to one of the sets of responses. A node that responds is no longer missing any share."""
        if node not in responses:
            responses.add(node)
            self.missing.pop(node, None)
            self.responded_at = now

    @property
    def is_complete(self) -> bool:
        """Whether all masked updates are summed, and all holders have their shares."""
        return self.is_summed and not self._unresponsive

    @property
    def is_transferring(self) -> bool:
        """Whether only the transfer of the shards remains, which resumes after an outage."""
        return not self._unresponsive

    @property
    def _responded(self) -> set[NodeName]:
        """The members that have completed the current step, which is range agreement or masking."""
        # No member can mask its update until all have sent their ranges.
        lacks_ranges = self.needs_ranges and not self.sent_ranges.issuperset(self.cohort.members)
        return self.sent_ranges if lacks_ranges else self.masked

    @property
    def _unresponsive(self) -> frozenset[NodeName]:
        """The holders that have neither completed the current step nor confirmed their shares."""
        return frozenset(self.cohort.holders) - self._responded - self.confirmed

    def has_failed(self, live: Collection[NodeName], activity: TransferActivity, now: Monotonic) -> bool:
        """Return whether a holder is down, a node has been silent for too long, or the deadline has passed."""
        if now >= self.deadline or now >= self.silent_at + REPORT_GRACE_S:
            return True

        down_holders = set(self.cohort.holders) - set(live)
        if down_holders:
            return True

        unresponsive = self._unresponsive
        if not unresponsive:
            return False
        return self._is_silent(unresponsive, activity, now)

    def nodes_to_exclude(
        self, live: Collection[NodeName], max_faulty: int, activity: TransferActivity, now: Monotonic
    ) -> frozenset[NodeName]:
        """Return the nodes to exclude from the next cohort.

        The first of these groups that is not empty is excluded:

        1. The holders that are down, and the nodes that reports of missing shares implicate most.
        2. The silent holders. If no member has responded at all, the fault is probably this aggregator's, and nobody
           is excluded.
        3. The members that the shard owners wait for.
        """
        if excluded := self._down_or_implicated(live):
            return excluded

        silent = self._unresponsive
        if now < self.deadline:
            silent = frozenset(node for node in silent if self._is_silent([node], activity, now))
        if silent:
            return silent if self._responded else frozenset()

        return find_culprits(self._awaited_by_owner, self.cohort.leader, max_faulty)

    def _down_or_implicated(self, live: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the holders that are down, and enough other nodes to settle every report of a missing share.

        A report implicates both the holder and the member, since either could be Byzantine. The most implicated nodes
        are added until each report names a node of the result.
        """
        disputes: set[frozenset[NodeName]] = set()
        for holder, members in self.missing.items():
            for member in members - {holder}:
                disputes.add(frozenset((holder, member)))

        excluded = set(self.cohort.holders) - set(live)
        while True:
            dispute_counts: Counter[NodeName] = Counter()
            for pair in disputes:
                if pair.isdisjoint(excluded):
                    dispute_counts.update(pair)
            if not dispute_counts:
                return frozenset(excluded)

            max_count = max(dispute_counts.values())
            excluded |= {node for node, count in dispute_counts.items() if count == max_count}

    def _is_silent(self, nodes: Collection[NodeName], activity: TransferActivity, now: Monotonic) -> bool:
        """Return whether ``ATTEMPT_TIMEOUT_S`` has passed without a response, or a transfer with any of the nodes."""
        last_progress_at = max(self.responded_at, activity.last_active_at(nodes))
        return now >= last_progress_at + ATTEMPT_TIMEOUT_S

    def owners_to_replace(self) -> frozenset[NodeName]:
        """Return the nodes that get no shard in the next attempt, if this attempt has failed and nobody can be blamed.

        After a missed deadline, these are all members: as the only owner, the leader sees for itself who is slow.
        """
        if not self._responded:
            return frozenset()
        if self._has_abandoned_transfer:
            return frozenset(self.lost_owners.union(self._awaited_by_owner))
        return frozenset(self.cohort.members)

    @property
    def _has_abandoned_transfer(self) -> bool:
        """Whether an owner has given up on a member, or the leader on an owner."""
        return self.silent_at < math.inf

    @property
    def _awaited_by_owner(self) -> dict[NodeName, NodeName]:
        """The member that each owner waits for. Once a transfer is abandoned, only reports of silence count."""
        if self._has_abandoned_transfer:
            return {owner: status.waits_for for owner, status in self.shards.items() if status.is_silent}
        return {owner: status.waits_for for owner, status in self.shards.items()}
