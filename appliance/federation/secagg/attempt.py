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
        responded_at: the time of the announcement, or of the latest first response to it.
        absent: the reasons why sites were absent when the cohort was chosen. They may have recovered since.
        needs_ranges: whether range agreement precedes masking.
        sent_ranges: members whose inputs to range agreement have arrived.
        masked: members whose masked updates are ready to be pulled or, in protocol 1, have arrived.
        confirmed: holders outside the cohort's members that have confirmed their shares.
        missing: for each holder, the members whose shares it reports as missing.
        shards: the latest report of each owner whose shard takes time.
        silent_at: when the first owner gave up on a member, or the leader on an owner.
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
        """Add a node to one of the sets of responses. It has all its shares by then."""
        if node not in responses:
            responses.add(node)
            self.missing.pop(node, None)
            self.responded_at = now

    @property
    def is_complete(self) -> bool:
        """Whether all masked updates are summed or have arrived, and all holders have their shares."""
        return not self._unresponsive and (self.is_summed or not self.cohort.owners)

    @property
    def is_transferring(self) -> bool:
        """Whether only the transfer of the shards remains, which resumes after an outage."""
        return bool(self.cohort.owners) and not self._unresponsive

    @property
    def _responded(self) -> set[NodeName]:
        # No member can mask its update until all have sent their ranges.
        lacks_ranges = self.needs_ranges and not self.sent_ranges.issuperset(self.cohort.members)
        return self.sent_ranges if lacks_ranges else self.masked

    @property
    def _unresponsive(self) -> frozenset[NodeName]:
        return frozenset(self.cohort.holders) - self._responded - self.confirmed

    def has_failed(self, live: Collection[NodeName], activity: TransferActivity, now: Monotonic) -> bool:
        """Return whether a holder is down, a node has been silent for too long, or the deadline has passed."""
        if now >= min(self.deadline, self.silent_at + REPORT_GRACE_S) or not set(self.cohort.holders) <= set(live):
            return True
        return bool(self._unresponsive) and self._is_silent(self._unresponsive, activity, now)

    def nodes_to_exclude(
        self, live: Collection[NodeName], max_faulty: int, activity: TransferActivity, now: Monotonic
    ) -> frozenset[NodeName]:
        """Return the nodes to exclude from the next cohort.

        Holders that are down are excluded. A report of a missing share implicates both nodes, since either could be
        Byzantine, so the most implicated nodes are excluded until no report remains. If that excludes nobody, silent
        holders are, unless no member has responded at all, which suggests that the fault is this aggregator's. If all
        have responded, the member that the owners wait for is.
        """
        down = frozenset(self.cohort.holders) - frozenset(live)
        pairs = {frozenset((holder, other)) for holder, others in self.missing.items() for other in others - {holder}}
        excluded = set(down)
        while pairs := {pair for pair in pairs if not pair & excluded}:
            blamed = Counter(node for pair in pairs for node in pair)
            max_count = max(blamed.values())
            excluded |= {node for node, count in blamed.items() if count == max_count}
        silent = self._unresponsive
        if now < self.deadline:
            silent = frozenset(node for node in silent if self._is_silent([node], activity, now))
        if excluded or silent:
            return frozenset(excluded) or (silent if self._responded else frozenset())
        return find_culprits(self._waits, self.cohort.leader, max_faulty)

    def _is_silent(self, nodes: Collection[NodeName], activity: TransferActivity, now: Monotonic) -> bool:
        return now >= max(self.responded_at, activity.last_active_at(nodes)) + ATTEMPT_TIMEOUT_S

    def owners_to_replace(self) -> frozenset[NodeName]:
        """Return the owners to do without, if the attempt has failed and no member can be blamed.

        After a missed deadline these are all: as the only owner, the leader sees for itself who is slow.
        """
        if not self._responded:
            return frozenset()
        is_silent = self.silent_at < math.inf
        return frozenset(self.lost_owners.union(self._waits) if is_silent else self.cohort.members)

    @property
    def _waits(self) -> dict[NodeName, NodeName]:
        is_silent = self.silent_at < math.inf
        return {owner: status.waits_for for owner, status in self.shards.items() if status.is_silent or not is_silent}
