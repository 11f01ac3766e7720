"""Reads a data frame that a notebook has passed in memory."""

from collections.abc import Collection, Iterator
from pathlib import Path

import pyarrow as pa

from appliance.tables.column_types import is_number
from appliance.tables.table_file import TableFile


class FrameFile(TableFile):
    """A frame in Arrow's IPC streaming format."""

    has_only_data = True

    def __init__(self, content: bytes) -> None:
        super().__init__(Path("the frame"))
        self._table = pa.ipc.open_stream(content).read_all()
        self.names = self._table.column_names
        self.header = self.names
        self.likely_numeric = {index for index, dtype in enumerate(self._table.schema.types) if is_number(dtype)}

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:  # noqa: ARG002 - the columns have their types
        """See ``TableFile.read``."""
        return {index: self._table.column(index) for index in columns}

    def batches(self) -> Iterator[pa.Table]:
        """See ``TableFile.batches``."""
        for start in range(0, len(self._table), self.batch_rows):
            yield self._table.slice(start, self.batch_rows)

    def location(self, row: int) -> str:
        """See ``TableFile.location``."""
        return f"{self.path}: iloc[{row}]"
