"""Per-site column sums give the same statistics as the pooled rows, and do not reveal single rows."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import MIN_ROWS, ColumnSums, columns_to_report, with_statistics
from appliance.aggregation.serialization import serialize
from appliance.common.errors import RemoteError
from appliance.common.model_metadata import TensorLayout

Site = NDArray[np.float32]

values = st.one_of(
    st.floats(-1e6, 1e6, width=32),
    st.sampled_from([np.nan, 0.0, 1e-6, -1e12]),
)
sites = st.lists(
    arrays.arrays(np.float32, st.tuples(st.integers(MIN_ROWS, 40), st.just(2)), elements=values, fill=st.nothing()),
    min_size=1,
    max_size=4,
)


def pooled(*tables: Site) -> NDArray[np.float32]:
    """Return the statistics computed from the sites' encoded sums."""
    told = [ColumnSums.parse(ColumnSums.from_table(table).encode(), table.shape[1]) for table in tables]
    return sum(told, start=ColumnSums.zeros(tables[0].shape[1])).pooled_statistics()


@given(sites)
def test_summed_statistics_match_numpy_on_pooled_rows(tables: list[Site]) -> None:
    for column, found in enumerate(pooled(*tables).T):
        each = [table[:, column].astype(np.float64) for table in tables]
        told = [known for part in each if len(known := part[~np.isnan(part)]) >= MIN_ROWS]
        known = np.concatenate([*told, []])
        assert found[0] == len(known)
        assert found[0] + found[1] == sum(map(len, tables))
        if len(known):
            size = float(np.abs(known).max())
            assert found[2] == pytest.approx(known.mean(), rel=1e-6, abs=size * 1e-9)
            assert found[3] == pytest.approx(known.std(), rel=1e-5, abs=size * 1e-6)


@pytest.mark.parametrize("scale", [1e-8, 1e-4, 1.0, 1e9, 1e15])
def test_mean_and_std_are_accurate_for_tiny_and_huge_values(scale: float) -> None:
    column = (np.random.default_rng(0).normal(3.0, 1.0, (1000, 1)) * scale).astype(np.float32)
    assert pooled(column[:300], column[300:])[2:, 0] == pytest.approx([3.0 * scale, scale], rel=0.1)


def test_column_with_fewer_than_ten_values_is_reported_as_missing() -> None:
    few = np.full((MIN_ROWS - 1, 2), 7.0, np.float32)
    assert ColumnSums.from_table(few) == ColumnSums.zeros(2)
    more = np.full((30, 2), 7.0, np.float32)
    more[MIN_ROWS - 1 :, 0] = np.nan
    assert ColumnSums.from_table(more).columns[0] == (0, 30, 0, 0), "the number of values is hidden too"
    assert ColumnSums.from_table(more).columns[1][0] == 30


def test_non_finite_and_out_of_range_values_count_as_missing() -> None:
    column = np.array([[5.0]] * 20 + [[np.inf], [-np.inf], [3e38], [np.nan]], np.float32)
    assert pooled(column)[:, 0].tolist() == [20, 4, 5, 0]


def test_encoded_length_does_not_depend_on_values() -> None:
    """Otherwise a relay could distinguish sites by message length."""
    large = np.full((50, 3), -5e17, np.float32)
    assert len(ColumnSums.from_table(large).encode()) == len(ColumnSums.zeros(3).encode()) == 3 * 4 * 32


def _told(values: int, missing: int = 0, total: int = 0, squares: int = 0) -> bytes:
    return ColumnSums(((values, missing, total, squares),)).encode()


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "length"),
        (_told(10)[:-1], "length"),
        (_told(10) * 2, "length"),
        (_told(-1), "range"),
        (_told(10, -1), "range"),
        (_told(2**41), "range"),
        (_told(10, 0, 0, -1), "range"),
        (_told(10, 0, 2**150), "range"),
        (_told(10, 0, 0, 2**250), "range"),
        (_told(0, 0, 1), "range"),
        (_told(9, 0, 5, 5), "fewer than 10"),
    ],
)
def test_parse_rejects_invalid_column_sums(content: bytes, problem: str) -> None:
    with pytest.raises(RemoteError, match=problem):
        ColumnSums.parse(content, 1)


@given(st.binary(min_size=128, max_size=128))
def test_any_accepted_sums_give_finite_statistics(content: bytes) -> None:
    try:
        found = ColumnSums.parse(content, 1)
    except RemoteError:
        return
    assert np.isfinite(found.pooled_statistics()).all()


def test_most_extreme_accepted_sums_give_finite_statistics() -> None:
    """Otherwise one member could halt a study, because no site can train a model with non-finite values."""
    found = ColumnSums.parse(_told(10, 0, -10 * 2**132, 10 * 2**192), 1)
    assert np.isfinite(found.pooled_statistics()).all()


def test_model_with_column_statistics_needs_no_statistics_round() -> None:
    layout = (TensorLayout("0.pooled", "F32", (4, 1)), TensorLayout("1.weight", "F32", (1,)))
    fresh = serialize({"0.pooled": np.zeros((4, 1), np.float32), "1.weight": np.ones(1, np.float32)}, layout)
    known = pooled(np.arange(20, dtype=np.float32)[:, None])
    assert columns_to_report(fresh) == 1
    assert columns_to_report(with_statistics(fresh, known)) == 0
    assert columns_to_report(serialize({"1.weight": np.ones(1, np.float32)}, layout[1:])) == 0
    with pytest.raises(RemoteError, match="no tensor"):
        with_statistics(fresh, np.zeros((4, 2), np.float32))
