"""Which exchange a study means."""

from appliance.common.settings import ExchangeName
from appliance.exchange.sealed.aggregator import SealedCollector
from appliance.exchange.sealed.participant import SealedSubmitter
from appliance.exchange.secagg.aggregator import SecAggCollector
from appliance.exchange.secagg.participant import SecAggSubmitter
from appliance.rounds.exchange import LeaderContext, UpdateCollector, UpdateSubmitter
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import TransferTimeEstimate


def gathering_for(agenda: RoundPlan, chair: LeaderContext, /) -> UpdateCollector:
    """Return what gathers the updates of a round on the leader."""
    return SecAggCollector(agenda, chair) if agenda.is_summed else SealedCollector(agenda, chair)


def givings(transfer: TransferTimeEstimate) -> dict[ExchangeName, UpdateSubmitter]:
    """Return how a site gives its updates, by exchange."""
    return {"sealed": SealedSubmitter(transfer), "sum": SecAggSubmitter()}
