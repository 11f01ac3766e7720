"""Fetches a model that the leader needs for the next round, but does not have on disk."""

from collections.abc import Collection

from appliance.common.ids import Digest, Monotonic, NodeName, short_digest
from appliance.common.timing import Backoff, TransferActivity
from appliance.federation.rounds.actions import FetchModel
from appliance.federation.studies.round_plan import RoundPlan


class ModelFetcher:
    """Requests the model from the live peers, with exponential backoff."""

    def __init__(self, transfer: TransferActivity) -> None:
        """``transfer`` extends the retry intervals, so that a model in transit is not requested again."""
        self.retry = Backoff(initial_s=1.0, max_s=10.0, transfer=transfer)
        """Schedules the requests. Reset it at the start of a term, or after the model was lost."""

    def request_missing(
        self, plan: RoundPlan, stored: Collection[Digest], peers: Collection[NodeName], now: Monotonic
    ) -> list[FetchModel]:
        """Request the first model that the plan needs and this node lacks, if a request is due."""
        missing = [digest for digest in plan.required_models if digest not in stored]
        if not missing or not peers:
            return []

        # A new target resets the backoff, so the request is repeated as soon as the model's producer is live again.
        digest = missing[0]
        is_producer_live = plan.producer in peers
        if not self.retry.try_attempt(target=(digest, is_producer_live), now=now):
            return []
        return [FetchModel(digest=digest)]

    def is_exhausted(self, peers: Collection[NodeName]) -> bool:
        """Return whether all of these peers have been asked without success."""
        return not peers or self.retry.attempts > len(peers)

    def describe_wait(self, plan: RoundPlan, peers: Collection[NodeName]) -> str:
        """Describe the wait, for operators."""
        head = plan.head
        kind = "initial" if head is None else "committed"
        text = f"waiting for the {kind} model {short_digest(plan.base)} from a peer"
        if not peers or not self.is_exhausted(peers):
            return text

        text += f", and none of {len(peers)} has sent it"
        if head is None:
            return f"{text}: delete the study {plan.study.name}, and start it again"
        return f"{text}. If it is lost, use p2pfl-node model rollback with a version before {head.version}"
