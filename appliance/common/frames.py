"""Converts between pandas frames and Arrow's IPC streaming format. Both libraries are optional for a notebook."""

import importlib
import sys
from types import ModuleType
from typing import Any

from appliance.common.errors import OperatorError

FRAME_SEPARATOR = b"\0"
"""In a command's output, it ends the text and precedes a frame."""
FIELDS_SEPARATOR = b"\1"
"""In a command's text, it precedes the fields of the result, as JSON."""
FIELDS_VARIABLE = "P2PFL_RESULT_FIELDS"
"""``Node`` sets it to ask a command for the fields of its result."""


def command_variables(config: str) -> dict[str, str]:
    """Return the environment variables of a command that ``Node`` runs."""
    return {FIELDS_VARIABLE: "1", "P2PFL_CONFIG": config}


def encode_frame(frame: Any) -> bytes:
    """Encode a frame's columns, and the levels of its index that have a name of their own. Raises OperatorError."""
    pandas = sys.modules.get("pandas")
    if pandas is None or not isinstance(frame, pandas.DataFrame):
        kind = type(frame)
        raise OperatorError(f"a table must be a path or a pandas DataFrame, not {kind.__module__}.{kind.__name__}")

    columns = list(frame.items())
    for level, name in enumerate(frame.index.names):
        if name is not None and name not in frame.columns:
            columns.append((name, frame.index.get_level_values(level).to_series()))

    names = [str(name) for name, _ in columns]
    arrays = [_to_array(column) for _, column in columns]
    return encode_table(_require("pyarrow").table(arrays, names))


def encode_table(table: Any) -> bytes:
    """Encode a ``pyarrow.Table``."""
    pa = _require("pyarrow")
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return bytes(sink.getvalue())


def decode_frame(content: bytes) -> Any:
    """Return a pandas frame. Raises OperatorError."""
    _require("pandas")
    return _require("pyarrow").ipc.open_stream(content).read_pandas()


def _to_array(column: Any) -> Any:
    """Convert a series. Mixed values, periods and intervals become the text that a CSV file would have."""
    pa = _require("pyarrow")
    try:
        array = pa.array(column)
    except (pa.ArrowException, TypeError, OverflowError):
        return _to_text(column)

    dtype = array.type.value_type if pa.types.is_dictionary(array.type) else array.type
    return _to_text(column) if isinstance(dtype, pa.BaseExtensionType) else array


def _to_text(column: Any) -> Any:
    return _require("pyarrow").array([str(value) for value in column], mask=column.isna().to_numpy(bool))


def _require(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        raise OperatorError(f"a DataFrame needs {name}", remedy="install it, or use files") from None
