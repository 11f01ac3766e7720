"""``federated_sum`` returns exact totals as the kinds of object that the script has passed."""

import numpy as np
import pandas as pd
import pytest
import torch

from appliance.aggregation.exact_sums import add_contributions
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.transcript import Transcript
from appliance.site.summed_arrays import SummedArrays
from p2pfl_node import federated_sum


def add(*sites):
    transcript = Transcript(compute_digest(b""))
    calls = [SummedArrays(1, values) for values in sites]
    contributions = [call.contribution(transcript) for call in calls]
    assert len({each.question for each in contributions}) == 1
    return calls[0].read_totals(add_contributions(transcript, contributions).sums[0])


def test_totals_are_exact_in_any_order_of_the_names():
    totals = add({"n": 1, "x": [1e17, 0.5]}, {"x": [1.0, 0.25], "n": True}, {"n": np.uint8(255), "x": [-1e17, 0.0]})
    assert totals["n"] == 257
    assert totals["x"].tolist() == [1.0, 0.75]


def test_half_precision_tensor_does_not_overflow():
    values = {"x": torch.full((2, 1), 60000.0, dtype=torch.float16, requires_grad=True), "n": torch.tensor(2)}
    totals = add(values, values)
    torch.testing.assert_close(totals, {"x": torch.full((2, 1), 120000.0), "n": torch.tensor(4)})


def test_pandas_labels_are_kept_and_must_agree():
    counts = pd.Series([3, 1], index=["yes", "no"])
    assert add({"n": counts}, {"n": counts})["n"].to_dict() == {"yes": 6, "no": 2}
    assert SummedArrays(1, {"n": counts}).digest != SummedArrays(1, {"n": counts.iloc[::-1]}).digest


def test_nullable_columns_are_summed():
    frame = pd.DataFrame({"a": [1], "b": [0.5]}).convert_dtypes()
    assert add({"x": frame}, {"x": frame})["x"].to_numpy().tolist() == [[2.0, 1.0]]


def test_script_without_a_study_gets_its_own_values(monkeypatch):
    monkeypatch.delenv("P2PFL_SITE", raising=False)
    assert federated_sum(count=3, total=np.float32(1.5)) == {"count": 3, "total": 1.5}


@pytest.mark.parametrize("value", [float("nan"), [1.0, float("inf")], 2**60, "3", None, [[1], [1, 2]], 1j])
def test_value_that_can_not_be_summed_is_named(value):
    with pytest.raises(OperatorError, match="weight"):
        SummedArrays(1, {"count": 1, "weight": value})


def test_rounding_is_no_change_but_another_count_is():
    earlier = SummedArrays(1, {"count": 1_000_000, "total": np.array([1e6, 1e-9])}).encode_values()
    assert not SummedArrays(1, {"count": 1_000_000, "total": np.array([1e6 + 0.1, -1e-9])}).find_changed(earlier)
    assert SummedArrays(1, {"count": 1_000_001, "total": np.array([1e6, 1e-9])}).find_changed(earlier) == "count"
    assert SummedArrays(1, {"count": 1_000_000, "total": np.array([1e6, 1.0])}).find_changed(earlier) == "total"
