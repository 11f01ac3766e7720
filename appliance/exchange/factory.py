"""Creates the collector and submitters for the configured exchange protocol."""

from appliance.common.settings import ExchangeName
from appliance.exchange.sealed.aggregator import SealedCollector
from appliance.exchange.sealed.participant import SealedSubmitter
from appliance.exchange.secagg.aggregator import SecAggCollector
from appliance.exchange.secagg.participant import SecAggSubmitter
from appliance.rounds.exchange_interfaces import LeaderContext, UpdateCollector, UpdateSubmitter
from appliance.rounds.round_plan import RoundPlan
from appliance.rounds.timing import TransferActivity


def create_collector(plan: RoundPlan, context: LeaderContext, /) -> UpdateCollector:
    """Create the aggregator's collector for one round."""
    return SecAggCollector(plan, context) if plan.uses_secagg else SealedCollector(plan, context)


def create_submitters(transfer: TransferActivity) -> dict[ExchangeName, UpdateSubmitter]:
    """Create a participant's submitters, keyed by exchange name."""
    return {"sealed": SealedSubmitter(transfer), "sum": SecAggSubmitter()}
