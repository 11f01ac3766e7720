"""The search for a model that the leader's next round needs, and that is not on its disk."""

from collections.abc import Collection

from appliance.common.ids import Digest, Monotonic, NodeName, short
from appliance.rounds.actions import ObtainModel
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import Backoff, TransferTimeEstimate


class ModelFetcher:
    """Asks one live peer after another, at growing intervals; first the one that made the model."""

    def __init__(self, transfer: TransferTimeEstimate) -> None:
        """``transfer``: while the model may well be on its way, nobody else is asked."""
        self._retry = Backoff(first_s=1.0, most_s=10.0, transfer=transfer, is_first_soon=True)

    @property
    def at(self) -> Monotonic:
        """When the next peer is asked."""
        return self._retry.at

    def begin(self) -> None:
        """Ask at once: there is a new term, or the bytes have just been lost."""
        self._retry.reset()

    def ask(self, agenda: RoundPlan, missing: Digest, peers: Collection[NodeName], now: Monotonic) -> list[ObtainModel]:
        """Ask the next peer, if it is time to; the one that made the model at once when it is back."""
        if not peers or not self._retry.takes((missing, agenda.maker in peers), now):
            return []
        likely_first = sorted(peers, key=lambda peer: (peer != agenda.maker, peer))
        return [ObtainModel(missing, likely_first[(self._retry.tries - 1) % len(peers)])]

    def is_vain(self, peers: Collection[NodeName]) -> bool:
        """Tell whether each of these was asked."""
        return not peers or self._retry.tries > len(peers)

    def text(self, agenda: RoundPlan, peers: Collection[NodeName]) -> str:
        """Say what is waited for, for an operator."""
        head = agenda.head
        text = f"waiting for the {'committed' if head else 'first'} model {short(agenda.base)} from a peer"
        if not peers or not self.is_vain(peers):
            return text
        text += f", and none of {len(peers)} has sent it"
        if head is None:
            return f"{text}: delete the study {agenda.study.name}, and start it again"
        return f"{text}. If it is lost, p2pfl-node model rollback goes on from an earlier version than {head.version}"
