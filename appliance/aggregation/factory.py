"""Which strategy a configuration means."""

from collections.abc import Callable

from appliance.aggregation.fedavg import FedAvg
from appliance.aggregation.fedopt import FedAdam, FedAvgM, FedYogi
from appliance.aggregation.krum import Krum
from appliance.aggregation.lazy_arrays import in_memory
from appliance.aggregation.norm_clipping import NormClipping
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategy import Strategy
from appliance.aggregation.trimmed_mean import Median, TrimmedMean
from appliance.common.model_metadata import ModelLayout
from appliance.common.settings import Aggregation

_ROBUST: dict[str, Callable[[ModelLayout, int], Strategy]] = {
    "median": Median,
    "trimmed-mean": TrimmedMean,
    "krum": Krum,
}
_SERVER_OPTIMIZERS: dict[str, Callable[[ModelLayout, Aggregation, Arrays], Strategy]] = {
    "fedavgm": FedAvgM,
    "fedadam": FedAdam,
    "fedyogi": FedYogi,
}


def strategy_for(settings: Aggregation, layout: ModelLayout, base: Callable[[], Arrays]) -> Strategy:
    """Return a round's strategy, with nothing added yet.

    Args:
        settings: which one, how many hostile updates it must bear, and the server optimizers' numbers.
        layout: the network's tensors, float32 only.
        base: returns the model that the round's updates are trained from, with the state of whatever strategy made it;
            asked only by a strategy that needs it.
    """
    match settings.strategy:
        case "mean":
            return FedAvg(layout)
        case "median" | "trimmed-mean" | "krum":
            return _ROBUST[settings.strategy](layout, settings.attackers)
        case "norm-clipping":
            return NormClipping(layout, settings.attackers, in_memory(base()))
        case "fedavgm" | "fedadam" | "fedyogi":
            return _SERVER_OPTIMIZERS[settings.strategy](layout, settings, base())
