"""The times that a leader remembers between the two commits of a round of secure aggregation."""

from appliance.common.ids import Monotonic
from appliance.protocol.model_metadata import MaskedSum, RoundTimes


class SumTimings:
    """The times of the latest masked sum, by the id of its cohort. They are kept across terms."""

    def __init__(self) -> None:
        self._collection_times: dict[bytes, RoundTimes | None] = {}
        self._first_proposed_at: dict[bytes, Monotonic] = {}

    def on_sum_proposed(self, masked_sum: MaskedSum, times: RoundTimes | None) -> None:
        """Record the times of a round up to its masked sum, and forget the times of any earlier sum."""
        self._collection_times = {masked_sum.roster: times}

    def collection_times(self, masked_sum: MaskedSum) -> RoundTimes | None:
        """Return the times of a round up to its masked sum; None if they are unknown on this node."""
        return self._collection_times.get(masked_sum.roster)

    def on_model_proposed(self, masked_sum: MaskedSum, now: Monotonic) -> None:
        """Record that this node proposes a model for a sum. Only the time of the first proposal is kept."""
        first_proposed_at = self._first_proposed_at.get(masked_sum.roster, now)
        self._first_proposed_at = {masked_sum.roster: first_proposed_at}

    def is_model_overdue(self, masked_sum: MaskedSum, deadline_s: float, now: Monotonic) -> bool:
        """Return whether ``deadline_s`` seconds have passed since this node first proposed a model for a sum."""
        first_proposed_at = self._first_proposed_at.get(masked_sum.roster, now)
        return now >= first_proposed_at + deadline_s
