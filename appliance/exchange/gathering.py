"""Which exchange a study means."""

from appliance.exchange.sealed.gathering import SealedCollector
from appliance.exchange.sealed.giving import SealedSubmitter
from appliance.exchange.sum.gathering import SecAggCollector
from appliance.exchange.sum.giving import SecAggSubmitter
from appliance.rounds.agenda import RoundPlan
from appliance.rounds.gathering import LeaderContext, UpdateCollector
from appliance.rounds.giving import UpdateSubmitter
from appliance.rounds.transfer import TransferTimeEstimate
from appliance.words.settings import ExchangeName


def gathering_for(agenda: RoundPlan, chair: LeaderContext, /) -> UpdateCollector:
    """Return what gathers the updates of a round on the leader."""
    return SecAggCollector(agenda, chair) if agenda.is_summed else SealedCollector(agenda, chair)


def givings(transfer: TransferTimeEstimate) -> dict[ExchangeName, UpdateSubmitter]:
    """Return how a site gives its updates, by exchange."""
    return {"sealed": SealedSubmitter(transfer), "sum": SecAggSubmitter()}
