"""What a round with a model of a given size needs: disk space, bytes on a link, and a deadline."""

import math

from appliance.common.sizes import MODELS_PER_ROUND
from appliance.protocol.model_metadata import ENCODING_BITS
from appliance.protocol.study import Study

SLOWEST_LINK_BYTES_PER_S = 10e6 / 8
"""The rate for which ``check`` advises while no rate has been measured. No timeout depends on it."""


def global_model_bytes(study: Study, model_bytes: int) -> int:
    """Return the size of a trained global model, which includes the moments of a server optimizer."""
    return model_bytes * (1 + study.aggregation.spec.moments)


def round_disk_bytes(study: Study, model_bytes: int) -> int:
    """Return the bytes that a round writes to a node's disk."""
    return (MODELS_PER_ROUND - 1) * model_bytes + global_model_bytes(study, model_bytes)


def bottleneck_bytes(study: Study, model_bytes: int, sites: int, owners: int, exact_bytes: int = 0) -> float:
    """Return the bytes that the busiest link carries, one after the other, in a round with this many shard owners.

    ``exact_bytes`` of the model are not compressed in a sum.
    """
    ratio = ENCODING_BITS[study.delivery.compression] / 32
    if study.privacy.exchange == "sum":
        return 2 * (sites - 1) * (exact_bytes + ratio * (model_bytes - exact_bytes)) / max(1, owners)
    return (sites - 1) * (ratio * model_bytes + global_model_bytes(study, model_bytes))


def suggested_deadline_s(round_s: float) -> int:
    """Return a deadline with room for one retry, rounded up to two significant digits."""
    step = 10 ** max(0, len(str(math.ceil(2 * round_s))) - 2)
    return int(math.ceil(2 * round_s / step) * step)
