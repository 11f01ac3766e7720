"""Fetches a model that the leader needs for the next round, but does not have on disk."""

from collections.abc import Collection

from appliance.common.ids import Digest, Monotonic, NodeName, short_digest
from appliance.common.timing import Backoff, TransferActivity
from appliance.federation.rounds.actions import FetchModel
from appliance.federation.studies.round_plan import RoundPlan


class ModelFetcher:
    """Repeats the request with exponential backoff, and decides when the model counts as lost."""

    def __init__(self, transfer: TransferActivity) -> None:
        """``transfer`` extends the retry intervals, so that a model in transit is not requested again."""
        self._retry = Backoff(initial_s=1.0, max_s=10.0, transfer=transfer)

    @property
    def next_request_at(self) -> Monotonic:
        """The time of the next request."""
        return self._retry.next_at

    def reset(self) -> None:
        """Make the next request due immediately, at the start of a term or after the model was lost."""
        self._retry.reset()

    def request(
        self, plan: RoundPlan, missing: Digest, peers: Collection[NodeName], now: Monotonic
    ) -> list[FetchModel]:
        """Request the model if that is due, as it is when the model's producer is live again."""
        if not peers or not self._retry.try_attempt((missing, plan.producer in peers), now):
            return []
        return [FetchModel(missing)]

    def is_exhausted(self, peers: Collection[NodeName]) -> bool:
        """Return whether there have been more unsuccessful requests than there are peers."""
        return not peers or self._retry.attempts > len(peers)

    def describe_wait(self, plan: RoundPlan, peers: Collection[NodeName]) -> str:
        """Describe the wait, for operators."""
        head = plan.head
        text = f"waiting for the {'committed' if head else 'initial'} model {short_digest(plan.base)} from a peer"
        if not peers or not self.is_exhausted(peers):
            return text
        text += f", and none of {len(peers)} has sent it"
        if head is None:
            return f"{text}: delete the study {plan.study.name}, and start it again"
        return f"{text}. If it is lost, use p2pfl-node model rollback with a version before {head.version}"
