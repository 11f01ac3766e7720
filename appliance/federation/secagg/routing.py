"""Routes the messages and actions of secure aggregation to its handlers."""

from dataclasses import dataclass

from appliance.common.ids import NodeName
from appliance.federation.rounds.actions import Action, Aggregate
from appliance.federation.secagg.aggregator_handler import SecAggAggregatorHandler
from appliance.federation.secagg.participant_handler import SecAggParticipantHandler
from appliance.federation.secagg.shard_handler import ShardHandler
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    MaskedRanges,
    Ranges,
    SeedShare,
    SelfMaskSeeds,
    ShardEvidence,
    ShardStatus,
    SharesMissing,
    SharesStored,
)

ToAggregator = MaskedRanges | SharesStored | SharesMissing | ShardStatus
ToParticipant = AdvertiseKeys | SeedShare | Ranges | SelfMaskSeeds


@dataclass(frozen=True, slots=True)
class SecAggExchange:
    """The node's entry point to secure aggregation. Runs on the event loop."""

    participant: SecAggParticipantHandler
    shards: ShardHandler
    aggregator: SecAggAggregatorHandler

    def on_message(self, peer: NodeName, message: ToAggregator | ToParticipant | ShardEvidence) -> None:
        """Handle a peer's message. Raises RemoteError if it is invalid."""
        match message:
            case MaskedRanges():
                self.aggregator.on_masked_ranges(peer, message)
            case SharesStored() | SharesMissing() | ShardStatus():
                self.aggregator.on_status(peer, message)
            case ShardEvidence():
                self.shards.on_evidence(message)
            case _:
                self.participant.on_message(peer, message)

    def try_execute(self, action: Action) -> bool:
        """Execute an action if it belongs to secure aggregation, and return whether it does."""
        if isinstance(action, Aggregate) and self.aggregator.handles_round(action.round):
            self.aggregator.sum_updates(action)
            return True
        return False

    def advance(self) -> None:
        """Let each role take its next step."""
        self.participant.advance()
        self.shards.advance()
        self.aggregator.advance()
