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
    compression_ratio = ENCODING_BITS[study.delivery.compression] / ENCODING_BITS["float32"]
    peers = sites - 1

    if study.privacy.exchange == "sum":
        update_bytes = exact_bytes + compression_ratio * (model_bytes - exact_bytes)
        # An owner receives its shard of each peer's update, and sends the shard's sum to each peer.
        return 2 * peers * update_bytes / max(1, owners)

    update_bytes = compression_ratio * model_bytes
    return peers * (update_bytes + global_model_bytes(study, model_bytes))


def suggested_deadline_s(round_s: float) -> int:
    """Return a deadline with room for one retry, rounded up to two significant digits."""
    deadline_s = 2 * round_s
    whole_seconds = math.ceil(deadline_s)
    digits = len(str(whole_seconds))
    step_s = 10 ** max(0, digits - 2)
    return int(math.ceil(deadline_s / step_s) * step_s)
