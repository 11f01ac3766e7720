"""The bound on a sum's total weight."""

from contextlib import nullcontext

import numpy as np
import pytest

from appliance.federation.secagg.decoding import InvalidSumError
from appliance.protocol.settings import Aggregation, Privacy
from tests.unit.federation.secagg.plain_sum import PlainSum


@pytest.mark.parametrize(("rows", "is_valid"), [(100, True), (101, False)])
def test_weight_above_most_samples_is_invalid(rows, is_valid):
    base = {"weight": np.zeros(4, np.float32)}
    updates = [({"weight": np.ones(4, np.float32)}, count) for count in (100, 100, rows)]
    total = PlainSum(base, updates, Privacy("sum", site_metrics="shared")).total()
    capped = PlainSum(base, updates, Privacy("sum"), aggregation=Aggregation(most_samples=100))
    with nullcontext() if is_valid else pytest.raises(InvalidSumError):
        assert capped.decode(total).samples == 200 + rows
