"""Encodes a table for an exported model, without a node."""

import os
import warnings
from pathlib import Path
from typing import Any

import msgspec

from appliance.aggregation.serialization import Array
from appliance.common.errors import OperatorError
from appliance.common.frames import encode_frame
from appliance.config.config import load
from appliance.protocol.settings import TaskSettings
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.frame_reader import FrameFile
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.cohort_limits import outside_warning
from appliance.trainer.tabular.feature_encoder import feature_matrix, read_table


class _ExportMetadata(msgspec.Struct):
    task: TaskSettings


def read_features(model: str | Path, table: Any, config: str | Path | None = None) -> Array:
    """Return a table's rows as the inputs of an exported tabular model, float32 [rows, features].

    The rows outside the study's cohort are included, with a ``UserWarning``. Invalid values and a guessed encoding
    cause one too.
    See docs/guides/boosted-trees.md#use-the-model.

    Args:
        model: The file from ``model export --format lightgbm``, ``onnx`` or ``torch``. Only its ``FILE.json`` is read.
        table: The path of a table, or a pandas DataFrame.
        config: A ``node.toml``, whose mapping of column names and values then applies.

    Raises:
        OperatorError: The export, the table or the configuration is unusable.
    """
    path = Path(f"{model}.json")
    try:
        task = msgspec.json.decode(path.read_bytes(), type=_ExportMetadata).task
    except OSError as error:
        raise OperatorError(f"{path}: can't be read ({error.strerror}); keep it beside the exported model") from None
    except msgspec.MsgspecError:
        task = TaskSettings()  # has no feature columns, so it is rejected below

    if not task_type(task).has_feature_columns:
        raise OperatorError(f"{path}: is not from a tabular model's export with --format lightgbm, onnx or torch")
    options = parse_options(task.options)

    mapping = None
    if config is not None:
        data = load(Path(config)).data.get(task.data)
        if data is None:
            raise OperatorError(f"{config}: has no dataset {task.data}")
        mapping = ColumnMapping(data)

    source = Path(table) if isinstance(table, str | os.PathLike) else FrameFile(encode_frame(table))
    rows = read_table(source, options, mapping, needs_label=False)
    may_lose_values = options.expect or options.derived  # these keys turn values into missing values
    texts = rows.warnings if may_lose_values else rows.file.encoding.warnings
    for text in texts:
        warnings.warn(text, stacklevel=2)
    if outside := outside_warning(rows, options):
        warnings.warn(f"{outside}; model predict marks them", stacklevel=2)
    return feature_matrix(rows, options)
