"""An invented bank's table of 50 columns: two identifiers, two dates, 31 numbers, 14 categories and a label."""

from pathlib import Path
from string import ascii_lowercase

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

LABEL = "defaulted"
IDENTIFIER = "customer_id"
_BLOCK_ROWS = 20_000
_CATEGORY_SIZES = (2, 2, 2, 2, 3, 3, 4, 5, 6, 8, 12, 16, 60, 400)
_CATEGORIES = pa.array([f"kind_{first}{second}" for second in ascii_lowercase for first in ascii_lowercase])


def write_table(path: Path, rows: int, *, seed: int = 0) -> None:
    """Write a CSV file."""
    rng = np.random.default_rng(seed)
    with path.open("wb") as file:
        for start in range(0, rows, _BLOCK_ROWS):
            loans = np.arange(start, min(start + _BLOCK_ROWS, rows))
            columns = _invent_columns(rng, loans, customers=rows // 2)
            options = pyarrow.csv.WriteOptions(
                include_header=start == 0,
                quoting_style="none",
                quoting_header="none",
            )
            pyarrow.csv.write_csv(pa.table(columns), file, options)


def _invent_columns(rng: np.random.Generator, loans: NDArray[np.int64], customers: int) -> dict[str, pa.Array]:
    rows = len(loans)
    columns = {
        "loan_id": _with_prefix("L", 10**8 + 7 * loans),
        IDENTIFIER: _with_prefix("C", 10**7 + 3 * rng.integers(customers, size=rows)),
        "opened": pa.array(rng.integers(16_000, 20_000, rows).astype("datetime64[D]")),
        "last_payment": pa.array(rng.integers(1_600_000_000, 1_750_000_000, rows).astype("datetime64[s]")),
    }

    amounts = rng.standard_normal((12, rows))
    for index, amount in enumerate(amounts):
        missing_share = 0.03 if index % 3 == 2 else 0
        is_missing = rng.random(rows) < missing_share
        columns[f"amount_{index}"] = pa.array(np.exp(7 + amount).round(2), mask=is_missing)

    ratios = rng.standard_normal((8, rows))
    for index, ratio in enumerate(ratios):
        columns[f"ratio_{index}"] = pa.array((0.4 + 0.2 * ratio).round(4))

    for index in range(10):
        columns[f"count_{index}"] = pa.array(rng.integers(0, 12 + 9 * index, rows))

    groups = [(size * rng.random(rows) ** 1.5).astype(int) for size in _CATEGORY_SIZES]
    for index, group in enumerate(groups):
        columns[f"group_{index}"] = _CATEGORIES.take(group)
    columns["months"] = pa.array(rng.integers(1, 121, rows))

    logits = -3 + 0.6 * amounts[0] - 0.5 * ratios[0] + 0.5 * amounts[1] * ratios[1]
    logits += 0.6 * (groups[4] == 1) + 0.4 * np.sin(2 * amounts[3] + groups[7])
    has_defaulted = rng.random(rows) < 1 / (1 + np.exp(-logits))
    columns[LABEL] = pa.array(has_defaulted.astype(int))
    return columns


def _with_prefix(prefix: str, numbers: NDArray[np.int64]) -> pa.Array:
    return pc.binary_join_element_wise(prefix, pa.array(numbers).cast(pa.string()), "")
