"""Reads Parquet files, and folders of them."""

import bisect
from collections.abc import Collection, Iterator
from itertools import accumulate
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_types import is_number
from appliance.tables.staging import is_staging_name
from appliance.tables.table_file import TableFile

_TABLE_FORMATS = {"_delta_log": "a Delta Lake", ".hoodie": "a Hudi", "metadata/*.metadata.json": "an Iceberg"}
"""Table formats, by a path that identifies each. Their folders keep the files of deleted and replaced rows."""
PARQUET_MAGIC = b"PAR1"
_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"


class ParquetFile(TableFile):
    """A Parquet file.

    Attributes:
        int96_unit: the unit in which Spark's INT96 timestamps are read.
    """

    def __init__(self, path: Path, int96_unit: str = "") -> None:
        super().__init__(path)
        self.int96_unit = int96_unit or _int96_unit(path)
        with self._open() as file:
            self.schema: pa.Schema = file.schema_arrow
            self.num_rows: int = file.metadata.num_rows

        self.names = self.schema.names
        self.header = self.names
        self.likely_numeric = {index for index, dtype in enumerate(self.schema.types) if is_number(dtype)}
        # By index, not by name: names may be duplicated, and a.b may also be a nested field of a.
        leaf_counts = [_count_leaves(dtype) for dtype in self.schema.types]
        self._leaf_offsets = list(accumulate(leaf_counts, initial=0))

    def _open(self) -> pyarrow.parquet.ParquetFile:
        return pyarrow.parquet.ParquetFile(self.path, coerce_int96_timestamp_unit=self.int96_unit)

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:
        """See ``TableFile.read``."""
        result = {}
        with self._open() as file:
            for index in columns:
                leaves = range(self._leaf_offsets[index], self._leaf_offsets[index + 1])
                (column,) = file.reader.read_all(column_indices=list(leaves)).columns
                column.validate(full=True)  # strings may be invalid UTF-8
                if index in plain_numbers and index in self.likely_numeric:
                    column = column.cast(pa.float32(), safe=False)
                result[index] = column
        return result

    def batches(self) -> Iterator[pa.Table]:
        """See ``TableFile.batches``."""
        with self._open() as file:
            for group in range(file.num_row_groups):  # a batch of nested dictionaries can't span row groups
                for batch in file.iter_batches(batch_size=self.batch_rows, row_groups=[group]):
                    yield pa.Table.from_batches([batch]).replace_schema_metadata(self.schema.metadata)


class ParquetFolder(TableFile):
    """The Parquet files in a folder, as Spark and Hive write them. Subfolders named ``key=value`` add columns."""

    def __init__(self, path: Path, int96_unit: str = "") -> None:
        super().__init__(path)
        self._parts = [ParquetFile(part, int96_unit) for part in _find_parts(path)]
        if any(part.int96_unit == "us" for part in self._parts):
            self._parts = [ParquetFile(part.path, int96_unit="us") for part in self._parts]
        self._partitions = [_partition_values(part.path.relative_to(path)) for part in self._parts]
        row_counts = [part.num_rows for part in self._parts]
        self._starts = list(accumulate(row_counts, initial=0))

        types_by_name = self._collect_types()
        self.names = list(types_by_name)
        self.header = self.names
        self._types = [_common_type(types) for types in types_by_name.values()]
        self.likely_numeric = {index for index, dtype in enumerate(self._types) if is_number(dtype)}

        partial = [name for name, types in types_by_name.items() if len(types) < len(self._parts)]
        if partial:
            names = escape_unprintable(", ".join(partial))[:200]
            self.warnings.append(f"some files in the folder lack these columns, so their values are missing: {names}")

    def _collect_types(self) -> dict[str, list[pa.DataType]]:
        """Return, by column name, the column's type in each file that has it. Raises OperatorError."""
        types = dict[str, list[pa.DataType]]()
        for part, partition in zip(self._parts, self._partitions, strict=True):
            if len(set(part.names)) < len(part.names):
                raise OperatorError(f"{part.path} has two columns of the same name", remedy="rename one")

            part_types = dict(zip(part.names, part.schema.types, strict=True))
            for key in partition:
                part_types.setdefault(key, pa.string())
            for name, dtype in part_types.items():
                types.setdefault(name, []).append(dtype)
        return types

    def read(self, columns: Collection[int], plain_numbers: Collection[int] = ()) -> dict[int, pa.ChunkedArray]:
        """See ``TableFile.read``."""
        chunks: dict[int, list[pa.Array]] = {index: [] for index in columns}
        names = {self.names[index] for index in columns}
        types = {index: self._types[index] for index in columns}
        for index in self.likely_numeric.intersection(plain_numbers):
            types[index] = pa.float32()

        for part, partition in zip(self._parts, self._partitions, strict=True):
            stored = part.read([index for index, name in enumerate(part.names) if name in names])
            by_name = {part.names[index]: column for index, column in stored.items()}
            for index in columns:
                column = self._column(index, by_name, partition, part.num_rows)
                chunks[index] += column.cast(types[index], safe=False).chunks

        return {index: pa.chunked_array(arrays, types[index]) for index, arrays in chunks.items()}

    def batches(self) -> Iterator[pa.Table]:
        """See ``TableFile.batches``."""
        metadata = {}
        for part in self._parts:
            for field in part.schema:
                metadata[field.name] = field.metadata
        schema = pa.schema(
            pa.field(name, dtype, metadata=metadata.get(name))
            for name, dtype in zip(self.names, self._types, strict=True)
        )

        for part, partition in zip(self._parts, self._partitions, strict=True):
            for batch in part.batches():
                by_name = dict(zip(part.names, batch.columns, strict=True))
                indices = range(len(self.names))
                columns = [self._column(index, by_name, partition, len(batch)) for index in indices]
                yield pa.Table.from_arrays(columns, schema=schema)

    def _column(
        self, index: int, stored: dict[str, pa.ChunkedArray], partition: dict[str, str | None], rows: int
    ) -> pa.ChunkedArray:
        """Return a column for the rows of one file: as stored, or else the value in the file's path, or else nulls."""
        name = self.names[index]
        dtype = self._types[index]
        if name in stored:
            column = stored[name]
        elif partition.get(name) is not None:
            column = pa.chunked_array([pa.repeat(partition[name], rows)])
        else:
            return pa.chunked_array([pa.nulls(rows, dtype)])

        try:
            return column.cast(dtype)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError):
            raise OperatorError(
                f"{self.path}: the files have incompatible types for {escape_unprintable(name)}",
                remedy="write them again",
            ) from None

    def location(self, row: int) -> str:
        """Return the part that holds a row, and the row's number in it."""
        index = bisect.bisect_right(self._starts, row) - 1
        return self._parts[index].location(row - self._starts[index])


def _int96_unit(path: Path) -> str:
    """Return "ns", or "us" if a timestamp such as 9999-12-31 would overflow in nanoseconds."""
    with pyarrow.parquet.ParquetFile(path, coerce_int96_timestamp_unit="us") as file:
        for leaf in range(file.metadata.num_columns):
            if file.schema.column(leaf).physical_type != "INT96":
                continue

            (column,) = file.reader.read_all(column_indices=[leaf]).columns
            if not pa.types.is_timestamp(column.type):  # nested
                return "us"
            try:
                column.cast(pa.timestamp("ns", column.type.tz))
            except pa.ArrowInvalid:
                return "us"
    return "ns"


def _find_parts(folder: Path) -> list[Path]:
    """Return the files below a folder, sorted. Raises OperatorError unless they form a plain Parquet table."""
    for pattern, name in _TABLE_FORMATS.items():
        if any(folder.glob(pattern)):
            raise OperatorError(f"{folder} is {name} table, which can't be read", remedy="export it as Parquet")

    parts = sorted(visible_files(folder))
    for part in parts:
        with part.open("rb") as file:
            if file.read(4) != PARQUET_MAGIC:
                other = escape_unprintable(str(part.relative_to(folder)))
                raise OperatorError(
                    f"{folder} is a folder, and {other} in it is not Parquet", remedy="name one file instead"
                )

    if not parts:
        raise OperatorError(f"{folder} is a folder without Parquet files")
    return parts


def visible_files(folder: Path) -> Iterator[Path]:
    """Yield the files below a folder, except markers such as _SUCCESS. Raises OSError or OperatorError."""
    for path in folder.iterdir():
        if is_staging_name(path.name):
            raise OperatorError(f"{path} shows an unfinished export; let it finish, or export the table again")

        if path.name.startswith(("_", ".")):
            is_partition = path.is_dir() and "=" in path.name
            if not is_partition:
                continue

        if path.is_dir():
            yield from visible_files(path)
        elif path.suffix == ".parquet" or path.stat().st_size > 0:
            yield path


def _partition_values(relative: Path) -> dict[str, str | None]:
    """Return the values that the ``key=value`` folders in a file's path give; None for a missing value."""
    values: dict[str, str | None] = {}
    for folder in relative.parent.parts:
        if "=" in folder:
            key, value = folder.split("=", maxsplit=1)
            values[unquote(key)] = None if value == _HIVE_NULL else unquote(value)
    return values


def _common_type(types: list[pa.DataType]) -> pa.DataType:
    """Return a type that holds the values of all these types; the string type if there is no other."""
    try:
        schemas = [pa.schema([("column", dtype)]) for dtype in types]
        return pa.unify_schemas(schemas, promote_options="permissive").types[0]
    except (pa.ArrowInvalid, pa.ArrowTypeError, pa.ArrowNotImplementedError):
        return pa.string()


def _count_leaves(dtype: pa.DataType) -> int:
    """Return the number of physical (leaf) columns that store a column of this type."""
    if isinstance(dtype, pa.BaseExtensionType):
        return _count_leaves(dtype.storage_type)
    if not pa.types.is_nested(dtype):
        return 1
    fields = [dtype.field(index) for index in range(dtype.num_fields)]
    return sum(_count_leaves(field.type) for field in fields)
