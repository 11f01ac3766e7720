"""Tells a script's author which values of the initial model all members would get."""

import re
import textwrap
from collections.abc import Iterable

import numpy as np

from appliance.aggregation.model_description import read_layout_with_roles, role_by_name, role_of
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import network_arrays, read_layout, read_metadata
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.protocol.model_metadata import TensorLayout
from appliance.readiness.report import report_rows
from appliance.study_setup.base_model import BaseModel

_MAX_SHOWN_NAMES = 6
_LAYER_PARAMETER = re.compile(r"(weight|bias)[^.]*\Z")
_INDEX = re.compile(r"\d+")


def report_initial_tensors(model: bytes, update: bytes | None, base: BaseModel | None) -> list[str]:
    """Return the report's lines on the initial model. ``update`` is None if this site has not trained."""
    tensors = list(read_layout_with_roles(model))
    if base is not None:
        inherited = {tensor.name for tensor in read_layout(base.content)}
        tensors = [tensor for tensor in tensors if tensor.name not in inherited]
    if not tensors:
        return []

    script = ScriptMetadata.decode(read_metadata(model))
    uses_federate = bool(script.format)
    text = "if this site starts the study, all members get its initial weights"
    if not uses_federate:
        text += " and buffers"
    if script.local:
        text += " that are not in local="
    parameters = [tensor.name for tensor in tensors if role_of(tensor) == "parameter"]
    # Nothing shows where values come from. An author has initialized these parameters, and a library most others.
    if custom := [name for name in parameters if not _LAYER_PARAMETER.search(name)]:
        text += f", including {_format_names(custom)}"
    lines = report_rows("initial", textwrap.wrap(text, 66))

    if update is None or uses_federate:
        return lines
    if unchanged := _find_unchanged_buffers(tensors, model, update):
        warning = (
            f"training left these buffers unchanged: {_format_names(unchanged)}. All members would get their values. "
            "If one comes from this site's data, keep it here with register_buffer(..., persistent=False)."
        )
        lines.append(format_warning(warning))
    return lines


def _find_unchanged_buffers(tensors: Iterable[TensorLayout], model: bytes, update: bytes) -> list[str]:
    """Return the names of the unchanged buffers, those of BatchNorm last. Mere zeros or ones disclose nothing."""
    initial = network_arrays(model)
    trained = network_arrays(update)
    names = []
    for tensor in tensors:
        if role_of(tensor) not in ("statistic", "counter"):
            continue
        values = initial[tensor.name]
        is_blank = np.all(values == 0) or np.all(values == 1)
        if not is_blank and np.array_equal(values, trained[tensor.name]):
            names.append(tensor.name)
    return sorted(names, key=lambda name: role_by_name(name) != "parameter")


def _format_names(names: Iterable[str]) -> str:
    """Return the first few names. Names that differ only in their numbers are given once, as ``blocks.*.mask``."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(_INDEX.sub("*", name), []).append(name)

    shown: list[str] = []
    num_hidden = 0
    for pattern, members in groups.items():
        if len(shown) == _MAX_SHOWN_NAMES:
            num_hidden += len(members)
        elif len(members) == 1:
            shown.append(members[0])
        else:
            shown.append(pattern)

    text = ", ".join(shown)
    if num_hidden:
        text += f" and {num_hidden} more"
    return escape_unprintable(text)
