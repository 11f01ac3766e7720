"""What a round with a model of a given size needs: bytes on a link, and a deadline."""

import math

from appliance.common.study import Study

SLOWEST_LINK_BYTES_PER_S = 10e6 / 8
"""The rate for which ``check`` advises while no rate has been measured. No timeout depends on it."""


def bottleneck_bytes(study: Study, model_bytes: int, sites: int) -> float:
    """Return the bytes that the busiest link carries, one after the other, in a round."""
    through_leader = 2 * (sites - 1) * model_bytes
    return through_leader / sites if study.privacy.exchange == "sum" else through_leader


def suggested_deadline_s(round_s: float) -> int:
    """Return a deadline with room for one retry, rounded up to two significant digits."""
    step = 10 ** max(0, len(str(math.ceil(2 * round_s))) - 2)
    return int(math.ceil(2 * round_s / step) * step)
