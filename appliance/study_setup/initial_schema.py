"""The schema check for a study that starts from an existing model."""

import contextlib
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.aggregation.model_schema import Schema, find_schema_difference, read_schema
from appliance.aggregation.serialization import read_layout
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer, hash_buffer
from appliance.protocol.study import Study
from appliance.study_setup.tensor_file import compose_file, read_tensors
from appliance.task_types.registry import task_type


class _ExportMetadata(Struct):
    digest: Digest
    schema: Schema


def model_schema(model: Buffer, origin: Study | None) -> Schema | None:
    """Return the schema stored in a model, or else the schema of ``origin``, the study that produced the model.

    Return None if neither has a schema. Raises RemoteError if the model is malformed.
    """
    if schema := read_schema(model):
        return schema
    if origin is None:
        return None
    return task_type(origin.task).schema()


def validate_initial_schema(study: Study, model: Buffer, origin: Study | None) -> None:
    """Raise OperatorError if a model does not suit a ``tabular`` study. The trainer checks custom tasks."""
    expected = task_type(study.task).schema()
    if not expected:
        return

    try:
        actual = model_schema(model, origin)
    except RemoteError:
        return  # the trainer reports a malformed model

    with contextlib.suppress(RemoteError):  # the schema is compared even if the tensors can't be read
        trains_trees = study.kind.sums_histograms
        has_trees = any(tensor.name == "splits" for tensor in read_layout(model))  # a forest's tensor of splits
        if trains_trees and not has_trees:
            raise OperatorError("initial: the study trains boosted trees, and can't continue a network")
        if has_trees and not trains_trees:
            raise OperatorError("initial: the study trains a network, and can't continue boosted trees")

    if not actual:
        return
    if difference := find_schema_difference(actual, expected):
        raise OperatorError(f"initial: {difference}")


def missing_schema_warning(study: Study, model: Buffer | None, origin: Study | None) -> str:
    """Return a warning if nothing shows whether a model file suits a ``tabular`` study; otherwise an empty string."""
    if model is None:
        return ""

    try:
        if task_type(study.task).schema() is None:
            return ""
        if model_schema(model, origin):
            return ""
    except RemoteError:
        return ""  # the trainer reports a malformed model

    return (
        f"{study.initial} has no schema, so only its shapes can be checked. If it was trained with other "
        "columns, category values or classes, or in another order, its predictions are wrong. Export it again, and "
        "keep FILE.json beside it."
    )


def with_exported_schema(model: Buffer, path: Path) -> Buffer:
    """Return a model file's content, with the schema from its export metadata (FILE.json) if it has none itself."""
    try:
        metadata_path = path.with_name(f"{path.name}.json")
        metadata = msgspec.json.decode(metadata_path.read_bytes(), type=_ExportMetadata)
        if read_schema(model) is None and metadata.digest == hash_buffer(model):
            return compose_file(read_tensors(model), metadata.schema.to_metadata())
    except (OSError, msgspec.MsgspecError, RemoteError):
        pass  # ``missing_schema_warning`` and the trainer report these cases
    return model
