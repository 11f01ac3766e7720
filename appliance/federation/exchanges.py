"""Creates the collector and submitters for the configured exchange protocol."""

from appliance.common.timing import TransferActivity
from appliance.federation.rounds.exchange_interfaces import LeaderContext, UpdateCollector, UpdateSubmitter
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.sealed.aggregator import SealedCollector
from appliance.federation.sealed.participant import SealedSubmitter
from appliance.federation.secagg.aggregator import SecAggCollector
from appliance.federation.secagg.participant import SecAggSubmitter
from appliance.federation.secagg.shards import MeasureVector
from appliance.protocol.settings import ExchangeName


def create_collector(
    round_: RoundParticipation, context: LeaderContext, /, *, measure_vector: MeasureVector = lambda _: None
) -> UpdateCollector:
    """Create the aggregator's collector for one round. Without ``measure_vector``, the size of a sum is unknown."""
    if round_.plan.uses_secagg:
        return SecAggCollector(round_, context, measure_vector)
    return SealedCollector(round_, context)


def create_submitters(transfer: TransferActivity) -> dict[ExchangeName, UpdateSubmitter]:
    """Create a participant's submitters, keyed by exchange name."""
    return {"sealed": SealedSubmitter(transfer), "sum": SecAggSubmitter()}
