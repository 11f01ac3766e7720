"""What a round with a model of a given size needs: disk space, shard owners, bytes on a link, and a deadline."""

import math

from appliance.common.sizes import MODELS_PER_ROUND
from appliance.protocol.model_metadata import ENCODING_BITS
from appliance.protocol.study import Study

SLOWEST_LINK_BYTES_PER_S = 10e6 / 8
"""The rate for which ``check`` advises while no rate has been measured. No timeout depends on it."""
OWNER_BYTES = 128 * 1024
"""What a shard owner may receive from all other sites together before the sum gets another owner.

At 20 Mbit/s this takes about 50 ms. A smaller transfer does not justify the further requests and signatures.
"""


def global_model_bytes(study: Study, model_bytes: int) -> int:
    """Return the size of a trained global model, which includes the moments of a server optimizer."""
    return model_bytes * (1 + study.aggregation.spec.moments)


def round_disk_bytes(study: Study, model_bytes: int) -> int:
    """Return the bytes that a round writes to a node's disk."""
    return (MODELS_PER_ROUND - 1) * model_bytes + global_model_bytes(study, model_bytes)


def count_owners(vector_bytes: float, sites: int) -> int:
    """Return the number of shard owners for a sum of one vector from each site, if all sites accept connections.

    ``vector_bytes`` excludes the header of a training round, which is not divided. Apart from it, no site then sends or
    receives more than two vectors, or else one vector and ``OWNER_BYTES``.
    """
    received_bytes = (sites - 1) * vector_bytes
    needed = math.ceil(received_bytes / OWNER_BYTES)
    return max(1, min(needed, sites))


def compressed_bytes(study: Study, update_bytes: int, exact_bytes: int = 0) -> float:
    """Return the size of an update after ``delivery.compression``. A sum does not compress ``exact_bytes`` of it."""
    ratio = ENCODING_BITS[study.delivery.compression] / ENCODING_BITS["float32"]
    if study.privacy.exchange == "sum":
        return exact_bytes + ratio * (update_bytes - exact_bytes)
    return ratio * update_bytes


def bottleneck_bytes(study: Study, *, model_bytes: int, sent_bytes: float, sites: int, max_owners: int) -> float:
    """Return the bytes that the busiest link carries, one after the other, in a round.

    Args:
        sent_bytes: the size of one site's update as it is sent.
        max_owners: the number of sites that can own a shard of a sum.
    """
    peers = sites - 1
    if study.privacy.exchange != "sum":
        return peers * (sent_bytes + global_model_bytes(study, model_bytes))

    owners = min(count_owners(sent_bytes, sites), max_owners)
    # An owner receives its shard of each peer's update, and sends the shard's sum to each peer.
    return 2 * peers * sent_bytes / max(1, owners)


def suggested_deadline_s(round_s: float) -> int:
    """Return a deadline with room for one retry, rounded up to two significant digits."""
    deadline_s = 2 * round_s
    whole_seconds = math.ceil(deadline_s)
    digits = len(str(whole_seconds))
    step_s = 10 ** max(0, digits - 2)
    return int(math.ceil(deadline_s / step_s) * step_s)
