"""Targets for tabular studies: column statistics from another site, and a site's own data file."""

import contextlib
from pathlib import Path

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.update_validation import is_finite
from appliance.common.errors import OperatorError, RemoteError
from appliance.tables.table import Table
from appliance.tables.table_writer import write_table

SUMMED_COLUMNS = 2


def sums(content: bytes) -> None:
    """Fuzz the column sums that a site reports."""
    try:
        parsed = ColumnSums.parse(content, SUMMED_COLUMNS)
    except RemoteError:
        return
    assert parsed.encode() == content
    assert is_finite((parsed + parsed).pooled_statistics())


def table(content: bytes, scratch: Path) -> None:
    """Fuzz a table file: CSV, Parquet, compressed, or none of them."""
    path = scratch / "table"
    path.write_bytes(content)
    with contextlib.suppress(OperatorError):
        parsed = Table(path)
        for name in parsed.names:
            parsed.summary(name)
            parsed.categorical_column(name)
        assert parsed.location(parsed.num_rows - 1)
        write_table(parsed, scratch / "written.csv", {})
    with contextlib.suppress(OperatorError):
        Table(path, ["income"], ["job"])
