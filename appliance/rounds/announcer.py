"""The leader's periodic broadcasts: its public key, the open round and the proposed model."""

from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.messages import LeaderKeyAnnouncement, RoundAnnouncement
from appliance.rounds.actions import BroadcastStatement, MakeLeaderKey
from appliance.rounds.aggregator_state import RoundState
from appliance.rounds.exchange import UpdateCollector
from appliance.rounds.members import RoundMembers
from appliance.rounds.timing import Backoff, TransferTimeEstimate

BEACON_S = 1.0
"""The rebroadcast interval for the key and the open round, for nodes that have just started or have lost a message."""


class Announcer:
    """Builds and schedules the leader's announcements, and tracks when its key is due for rotation.

    Attributes:
        announcement: the current leader key; None until it has been generated.
    """

    def __init__(self, cluster: str, node: NodeName, key_rounds: int, transfer: TransferTimeEstimate) -> None:
        """See ``Aggregator`` for the arguments."""
        self.cluster = cluster
        self._node = node
        self._key_rounds = key_rounds
        self._rounds = 0
        self._next = Monotonic(float("-inf"))
        self._proposed = Backoff(first_s=1.0, most_s=10.0, transfer=transfer)
        self.announcement: LeaderKeyAnnouncement | None = None

    def renew(self, term: Term) -> MakeLeaderKey:
        """Discard the current key and request a new one. Updates sealed to the old key are not accepted afterwards."""
        self.announcement = None
        self._rounds = 0
        return MakeLeaderKey(term)

    def made(self, term: Term, key_id: bytes, public_key: bytes, now: Monotonic) -> None:
        """Adopt a new key, and schedule its announcement immediately."""
        self.announcement = LeaderKeyAnnouncement(
            cluster=self.cluster, leader=self._node, term=term, key_id=key_id, public_key=public_key
        )
        self._next = now

    def round_done(self) -> bool:
        """Count a committed round, and return whether the key is due for rotation."""
        self._rounds += 1
        return self._rounds >= self._key_rounds

    def is_due(self, now: Monotonic) -> bool:
        """Return whether the key and the open round are due for rebroadcast."""
        return now >= self._next

    def say(self, open_round: RoundState | None, electorate: RoundMembers, now: Monotonic) -> list[BroadcastStatement]:
        """Return the broadcasts for the key, if there is one, and for the open round, if its collector is ready."""
        self._next = Monotonic(now + BEACON_S)
        if self.announcement is None:
            return []
        said = [BroadcastStatement(self.announcement)]
        updates = None if open_round is None else open_round.updates
        if open_round is not None and updates is not None and updates.is_ready:
            said.append(BroadcastStatement(_opening(open_round, updates, self.announcement, electorate, now)))
            if updates.roster is not None:
                said.append(BroadcastStatement(updates.roster))
        return said

    def propose(self) -> None:
        """Reset the backoff, so that a new proposal is announced immediately."""
        self._proposed.reset()

    @property
    def proposed_again(self) -> Monotonic:
        """The time of the proposal's next rebroadcast."""
        return self._proposed.at

    def say_proposed(self, round_: RoundState, electorate: RoundMembers, now: Monotonic) -> list[BroadcastStatement]:
        """Send the proposal to the members that have not stored it yet, if a broadcast is due."""
        missing = electorate.members - round_.stored_by - {self._node}
        if self.announcement is None or not missing or not self._proposed.due(now):
            return []
        proposed = round_.as_proposed(self.cluster, self._node, self.announcement.term)
        # The first broadcast carries the body, since no other member can have it yet.
        with_body = self._proposed.tries == 0 and proposed.kind in ("model", "sum")
        self._proposed.schedule(now)
        return [BroadcastStatement(proposed, to=missing, with_body=with_body)]


def _opening(
    round_: RoundState,
    updates: UpdateCollector,
    announcement: LeaderKeyAnnouncement,
    electorate: RoundMembers,
    now: Monotonic,
) -> RoundAnnouncement:
    head = round_.agenda.head
    assert head is not None  # noqa: S101 - a round that collects updates has a base model
    absent = electorate.absent(round_, head.absent)
    unheard = (head.absent.keys() & absent.keys()) - round_.heard
    return RoundAnnouncement(
        cluster=announcement.cluster,
        leader=announcement.leader,
        term=announcement.term,
        round=round_.round,
        base_version=head.version,
        base=head.digest,
        study=head.study,
        key_id=announcement.key_id,
        accepted=updates.counted,
        expected=electorate.expected(round_, round_.answered),
        quorum=electorate.updates_needed,
        deadline_s=max(0.0, round_.deadline - now),
        sealed=updates.terms,
        absent=absent,
        training=tuple(sorted(electorate.training(round_) - unheard)),
        kind=round_.agenda.kind,
    )
