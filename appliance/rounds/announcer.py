"""What the leader repeats: its key, until that has served long enough; the open round; the proposed model."""

from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.messages import LeaderKeyAnnouncement, RoundAnnouncement
from appliance.rounds.actions import BroadcastStatement, MakeLeaderKey
from appliance.rounds.aggregator_state import RoundState
from appliance.rounds.exchange import UpdateCollector
from appliance.rounds.members import RoundMembers
from appliance.rounds.timing import Backoff, TransferTimeEstimate

BEACON_S = 1.0
"""How often the leader repeats the key and the open round, for nodes that just came up or lost a message."""


class Announcer:
    """What the leader of a term says to the others.

    Attributes:
        announcement: what participants seal to now; None until the key is made.
    """

    def __init__(self, cluster: str, node: NodeName, key_rounds: int, transfer: TransferTimeEstimate) -> None:
        """See ``Aggregator``."""
        self.cluster = cluster
        self._node = node
        self._key_rounds = key_rounds
        self._rounds = 0
        self._next = Monotonic(float("-inf"))
        self._proposed = Backoff(first_s=1.0, most_s=10.0, transfer=transfer)
        self.announcement: LeaderKeyAnnouncement | None = None

    def renew(self, term: Term) -> MakeLeaderKey:
        """Drop the key for a fresh one: nothing under the old one can count any more."""
        self.announcement = None
        self._rounds = 0
        return MakeLeaderKey(term)

    def made(self, term: Term, key_id: bytes, public_key: bytes, now: Monotonic) -> None:
        """The key pair is there: it is announced at once."""
        self.announcement = LeaderKeyAnnouncement(
            cluster=self.cluster, leader=self._node, term=term, key_id=key_id, public_key=public_key
        )
        self._next = now

    def round_done(self) -> bool:
        """Count a committed round; tell whether the key has served for as many as it may."""
        self._rounds += 1
        return self._rounds >= self._key_rounds

    def is_due(self, now: Monotonic) -> bool:
        """Tell whether it is time to repeat the key and the open round."""
        return now >= self._next

    def say(self, open_round: RoundState | None, electorate: RoundMembers, now: Monotonic) -> list[BroadcastStatement]:
        """Say the key, if it is there, and the round that is open, if its keys are there."""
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
        """There is another proposed model: it is announced at once."""
        self._proposed.reset()

    @property
    def proposed_again(self) -> Monotonic:
        """When the proposed model is announced again."""
        return self._proposed.at

    def say_proposed(self, round_: RoundState, electorate: RoundMembers, now: Monotonic) -> list[BroadcastStatement]:
        """Ask the members that don't hold the proposed model to store it, if it is time to."""
        missing = electorate.members - round_.stored_by - {self._node}
        if self.announcement is None or not missing or not self._proposed.due(now):
            return []
        proposed = round_.as_proposed(self.cluster, self._node, self.announcement.term)
        # The first time with its body, as nobody can have it yet.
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
    assert head is not None  # noqa: S101 - updates are trained on it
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
