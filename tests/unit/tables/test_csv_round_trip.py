"""Property test: CSV in any dialect is read back as written, unless its numbers are ambiguous."""

import csv
import io
import re
from pathlib import Path
from typing import Literal

import numpy as np
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from appliance.common.errors import OperatorError
from appliance.tables.table import Table
from appliance.tables.value_matching import normalize_value

Quoting = Literal[0, 1, 2]
AMBIGUOUS_NUMBER = re.compile(r"line \d+: income has \S+: write \d+ if that is more than a thousand, else ")
"""The only acceptable error: every point or comma in the column is followed by exactly three digits."""

NUMBERS = st.none() | st.floats(-1e6, 1e6, width=32) | st.integers(-(10**6), 10**6) | st.sampled_from([1.234, 0.5])
TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0\r"), max_size=12)
ROWS = st.lists(st.tuples(NUMBERS, TEXTS, TEXTS), min_size=1, max_size=8)


def write(
    rows: list[tuple[float | None, str, str]], separator: str, quoting: Quoting, decimal: str, missing: str, end: str
) -> str:
    file = io.StringIO(newline="")
    table = csv.writer(file, delimiter=separator, quoting=quoting, lineterminator=end)
    table.writerow(["income", "job", "note"])
    for income, job, note in rows:
        table.writerow([missing if income is None else str(income).replace(".", decimal), job, note])
    return file.getvalue()


@pytest.mark.slow
@settings(max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    rows=ROWS,
    separator=st.sampled_from(",;\t|"),
    quoting=st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC]),
    decimal=st.sampled_from(".,"),
    missing=st.sampled_from(["", "NA", "NaN", "null", "-", r"\N"]),
    end=st.sampled_from(["\n", "\r\n"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
@example([(1.5, "a\nb", 'c"'), (None, ' "x', "sep=;")], ",", csv.QUOTE_MINIMAL, ",", "", "\n", "utf-8")
def test_csv_in_any_dialect_round_trips(
    tmp_path: Path,
    rows: list[tuple[float | None, str, str]],
    separator: str,
    quoting: Quoting,
    decimal: str,
    missing: str,
    end: str,
    encoding: str,
) -> None:
    path = tmp_path / "t.csv"
    path.write_bytes(write(rows, separator, quoting, decimal, missing, end).encode(encoding))
    try:
        table = Table(path, ["income"], ["job", "note"])
    except OperatorError as error:
        message = str(error)
    else:
        message = ""
    if message:
        assert AMBIGUOUS_NUMBER.search(message)
        assert not any(re.search(r"[.,](\d{1,2}|\d{4,})$", str(income)) for income, *_ in rows)
        return
    expected = [np.nan if income is None else income for income, *_ in rows]
    assert np.array_equal(table.numeric_column("income"), np.array(expected, np.float32), equal_nan=True)
    for name, written in (("job", [job for _, job, _ in rows]), ("note", [note for *_, note in rows])):
        values, indices = table.categorical_column(name)
        assert [values[index] for index in indices] == [*map(normalize_value, written)]
