"""The rule that a study keeps its initial model's monotone constraints."""

from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.toml_text import format_setting
from appliance.common.zero_copy import Buffer, hash_buffer
from appliance.protocol.study import Study
from appliance.protocol.tree_settings import Direction
from appliance.tables.value_matching import normalize_value


class _ExportMetadata(Struct):
    file_digest: Digest
    monotone: dict[str, Direction]


def validate_origin_constraints(study: Study, origin: Study | None) -> None:
    """Raise OperatorError if a study drops a constraint of ``origin``, the study that ``initial`` refers to."""
    if origin is not None:
        _validate(study, _constraints(origin))


def validate_exported_constraints(study: Study, model: Buffer, path: Path) -> None:
    """Raise OperatorError if a study drops a constraint that a model file's export metadata (FILE.json) lists."""
    try:
        content = path.with_name(f"{path.name}.json").read_bytes()
        metadata = msgspec.json.decode(content, type=_ExportMetadata)
    except (OSError, msgspec.MsgspecError):
        return  # no constraints are recorded
    if metadata.file_digest == hash_buffer(model):
        _validate(study, metadata.monotone)


def _constraints(study: Study) -> Mapping[str, Direction]:
    if not study.kind.sums_histograms:
        return {}
    try:
        return study.tree_settings.monotone or {}
    except msgspec.ValidationError:
        return {}  # the check of the study's options reports this


def _validate(study: Study, required: Mapping[str, Direction]) -> None:
    # An evaluation must state them too, because its exports and later studies take the constraints from it.
    if not study.kind.sums_histograms:
        return

    kept = {normalize_value(name): direction for name, direction in _constraints(study).items()}
    dropped = []
    for name, direction in required.items():
        if kept.get(normalize_value(name)) != direction:
            dropped.append(format_setting(name, direction))

    if dropped:
        raise OperatorError(
            "initial: its trees have monotone constraints, which this study must repeat",
            remedy=f"add {', '.join(dropped)} to [task.options.trees.monotone], or remove initial",
        )
