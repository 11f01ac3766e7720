"""The response of ``GET /v1/studies/NAME/result``. The field names are a public interface."""

import msgspec
from msgspec import Struct

from appliance.analysis.result import Cell, ResultTable
from appliance.common.ids import Digest, NodeName, StudyName


class ResultView(Struct, frozen=True):
    """The result of an analysis.

    Attributes:
        sites: the sites whose rows the result covers.
        sums: the number of sums that the analysis took.
        digest: the SHA-256 of the tables without intervals and p-values. It is that of the committed result, unless
            a figure is rounded or withheld.
        error: what has failed; empty if all tables are valid.
        tables: the tables by name, with intervals and p-values.
    """

    study: StudyName
    sites: list[NodeName]
    sums: int
    digest: Digest
    error: str
    tables: dict[str, ResultTable]

    @property
    def details(self) -> dict[str, dict[str, Cell]]:
        """For each table, everything but its columns, as a flat record."""
        records = {}
        for name, table in self.tables.items():
            record: dict[str, Cell] = {
                "title": table.title,
                "method": table.method,
                "sites": ", ".join(self.sites),
                "rows": table.rows,
                "rows_left_out": table.rows_left_out,
                "error": table.error,
            }
            if table.sites is not None:
                record["sites_with_rows"] = table.sites
                record["warnings"] = " ".join(table.warnings)

            details = {}
            for key, value in table.details.items():
                flat_key = f"details.{key}" if key in record else key
                details[flat_key] = value
            records[name] = record | details
        return records


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
decode_result = msgspec.json.Decoder(ResultView).decode
