"""Fetches a model that the leader needs for the next round, but does not have on disk."""

from collections.abc import Collection

from appliance.common.ids import Digest, Monotonic, NodeName, short
from appliance.rounds.actions import ObtainModel
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import Backoff, TransferTimeEstimate


class ModelFetcher:
    """Asks the live peers in turn, with exponential backoff, starting with the node that produced the model."""

    def __init__(self, transfer: TransferTimeEstimate) -> None:
        """``transfer`` extends the retry intervals, so that a model in transit is not requested again."""
        self._retry = Backoff(first_s=1.0, most_s=10.0, transfer=transfer, is_first_soon=True)

    @property
    def at(self) -> Monotonic:
        """The time of the next request."""
        return self._retry.at

    def begin(self) -> None:
        """Make the next request due immediately, at the start of a term or after the model was lost."""
        self._retry.reset()

    def ask(self, agenda: RoundPlan, missing: Digest, peers: Collection[NodeName], now: Monotonic) -> list[ObtainModel]:
        """Ask the next peer if a request is due. The model's producer is asked as soon as it is live again."""
        if not peers or not self._retry.takes((missing, agenda.maker in peers), now):
            return []
        likely_first = sorted(peers, key=lambda peer: (peer != agenda.maker, peer))
        return [ObtainModel(missing, likely_first[(self._retry.tries - 1) % len(peers)])]

    def is_vain(self, peers: Collection[NodeName]) -> bool:
        """Return whether all of these peers have been asked without success."""
        return not peers or self._retry.tries > len(peers)

    def text(self, agenda: RoundPlan, peers: Collection[NodeName]) -> str:
        """Describe the wait, for operators."""
        head = agenda.head
        text = f"waiting for the {'committed' if head else 'initial'} model {short(agenda.base)} from a peer"
        if not peers or not self.is_vain(peers):
            return text
        text += f", and none of {len(peers)} has sent it"
        if head is None:
            return f"{text}: delete the study {agenda.study.name}, and start it again"
        return f"{text}. If it is lost, use p2pfl-node model rollback with a version before {head.version}"
