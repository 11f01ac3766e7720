"""Per-site column sums give the same statistics as the pooled rows, and do not reveal single rows."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import ColumnSums, columns_to_report, with_statistics
from appliance.aggregation.serialization import serialize
from appliance.common.errors import RemoteError
from appliance.common.small_counts import MIN_ROWS
from appliance.protocol.model_metadata import TensorLayout

Site = NDArray[np.float32]

values = st.one_of(
    st.floats(-1e6, 1e6, width=32),
    st.sampled_from(np.array([np.nan, 0.0, 1e-6, -1e12], np.float32).tolist()),
)
sites = st.lists(
    arrays.arrays(np.float32, st.tuples(st.integers(MIN_ROWS, 40), st.just(2)), elements=values, fill=st.nothing()),
    min_size=1,
    max_size=4,
)


def exact_statistics(*tables: Site) -> NDArray[np.float32]:
    """Return the statistics computed from the sites' encoded sums."""
    reported = [ColumnSums.parse(ColumnSums.from_table(table).encode(), table.shape[1]) for table in tables]
    return sum(reported, start=ColumnSums.zeros(tables[0].shape[1])).exact_statistics()


@pytest.mark.slow
@given(sites)
def test_summed_statistics_match_numpy_on_pooled_rows(tables: list[Site]) -> None:
    for column, result in enumerate(exact_statistics(*tables).T):
        site_columns = [table[:, column].astype(np.float64) for table in tables]
        reported = [present for part in site_columns if len(present := part[~np.isnan(part)]) >= MIN_ROWS]
        present = np.concatenate([*reported, []])
        assert result[0] == len(present)
        assert result[0] + result[1] == sum(map(len, tables))
        if len(present):
            size = float(np.abs(present).max())
            assert result[2] == pytest.approx(present.mean(), rel=1e-6, abs=size * 1e-9)
            assert result[3] == pytest.approx(present.std(), rel=1e-5, abs=size * 1e-6)


@pytest.mark.parametrize("scale", [1e-8, 1e-4, 1.0, 1e9, 1e15])
def test_mean_and_std_are_accurate_for_tiny_and_huge_values(scale: float) -> None:
    column = (np.random.default_rng(0).normal(3.0, 1.0, (1000, 1)) * scale).astype(np.float32)
    assert exact_statistics(column[:300], column[300:])[2:, 0] == pytest.approx([3.0 * scale, scale], rel=0.1)


def test_column_with_fewer_than_ten_values_is_reported_as_missing() -> None:
    few = np.full((MIN_ROWS - 1, 2), 7.0, np.float32)
    assert ColumnSums.from_table(few) == ColumnSums.zeros(2)
    more = np.full((30, 2), 7.0, np.float32)
    more[MIN_ROWS - 1 :, 0] = np.nan
    assert ColumnSums.from_table(more).columns[0] == (0, 30, 0, 0), "the number of values is hidden too"
    assert ColumnSums.from_table(more).columns[1][0] == 30


def test_non_finite_and_out_of_range_values_count_as_missing() -> None:
    column = np.array([[5.0]] * 20 + [[np.inf], [-np.inf], [3e38], [np.nan]], np.float32)
    assert exact_statistics(column)[:, 0].tolist() == [20, 4, 5, 0]


def test_encoded_length_does_not_depend_on_values() -> None:
    """Otherwise a relay could distinguish sites by message length."""
    large = np.full((50, 3), -5e17, np.float32)
    assert len(ColumnSums.from_table(large).encode()) == len(ColumnSums.zeros(3).encode()) == 3 * 4 * 32


def _encoded_sums(values: int, missing: int = 0, total: int = 0, squares: int = 0) -> bytes:
    return ColumnSums(((values, missing, total, squares),)).encode()


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "length"),
        (_encoded_sums(10)[:-1], "length"),
        (_encoded_sums(10) * 2, "length"),
        (_encoded_sums(-1), "range"),
        (_encoded_sums(10, -1), "range"),
        (_encoded_sums(2**41), "range"),
        (_encoded_sums(10, 0, 0, -1), "range"),
        (_encoded_sums(10, 0, 2**150), "range"),
        (_encoded_sums(10, 0, 0, 2**250), "range"),
        (_encoded_sums(0, 0, 1), "range"),
        (_encoded_sums(9, 0, 5, 5), "fewer than 10"),
    ],
)
def test_parse_rejects_invalid_column_sums(content: bytes, problem: str) -> None:
    with pytest.raises(RemoteError, match=problem):
        ColumnSums.parse(content, 1)


@given(st.binary(min_size=128, max_size=128))
def test_any_accepted_sums_give_finite_statistics(content: bytes) -> None:
    try:
        result = ColumnSums.parse(content, 1)
    except RemoteError:
        return
    assert np.isfinite(result.pooled_statistics()).all()


def test_most_extreme_accepted_sums_give_finite_statistics() -> None:
    """Otherwise one member could halt a study, because no site can train a model with non-finite values."""
    result = ColumnSums.parse(_encoded_sums(10, 0, -10 * 2**132, 10 * 2**192), 1)
    assert np.isfinite(result.pooled_statistics()).all()


def test_model_with_column_statistics_needs_no_statistics_round() -> None:
    layout = (TensorLayout("0.pooled", "F32", (4, 1)), TensorLayout("1.weight", "F32", (1,)))
    initial = serialize({"0.pooled": np.zeros((4, 1), np.float32), "1.weight": np.ones(1, np.float32)}, layout)
    present = exact_statistics(np.arange(20, dtype=np.float32)[:, None])
    assert columns_to_report(initial) == 1
    assert columns_to_report(with_statistics(initial, present)) == 0
    assert columns_to_report(serialize({"1.weight": np.ones(1, np.float32)}, layout[1:])) == 0
    with pytest.raises(RemoteError, match="no tensor"):
        with_statistics(initial, np.zeros((4, 2), np.float32))
