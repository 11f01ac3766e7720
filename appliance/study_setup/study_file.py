"""Loading, validation and rendering of study files."""

import os
from collections.abc import Mapping
from pathlib import Path

import msgspec
import numpy as np

from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import ConfigurationError, OperatorError, RemoteError
from appliance.common.shell import format_command
from appliance.common.toml_text import Value
from appliance.common.zero_copy import Buffer
from appliance.config.template import render_nested_table, render_pairs, render_section
from appliance.config.toml import convert_typed, parse_toml, read_config_text
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.protocol.study_validation import find_study_error
from appliance.study_setup.default_options import with_default_options, with_unset_options
from appliance.study_setup.exported_model import to_initial_model
from appliance.study_setup.initial_constraints import validate_exported_constraints
from appliance.study_setup.initial_schema import with_exported_schema
from appliance.system.file_buffer import FileBuffer
from appliance.task_types.image_options import NOT_SAFETENSORS
from appliance.task_types.registry import task_type

_INLINE_SOURCE = "the study"
"""Replaces the file name in errors about a study that was given as a mapping."""
_PICKLE_PREFIXES = (b"PK", b"\x80\x02")


def load_study(path: Path) -> Study:
    """Read a study file. Raises ConfigurationError with the file, the key and the allowed values."""
    reject_notebook(path)
    return parse_valid_study(read_config_text(path), path)


def reject_notebook(path: Path) -> None:
    """Raise ConfigurationError if a file that should be a study or a script is a notebook."""
    if path.suffix == ".ipynb":
        command = format_command(["jupyter", "nbconvert", "--to", "python", path])
        raise ConfigurationError(
            f"{path}: is a notebook, and sites run scripts.",
            remedy=f"Convert it with {command}, remove any lines with get_ipython(), and use {path.with_suffix('.py')}",
        )


def parse_valid_study(text: str, path: Path) -> Study:
    """Like ``parse_study``, but also validate the task's options."""
    study = parse_study(text, path)
    _validate_task_options(study, path)
    return study


def study_from_mapping(content: Mapping[str, object]) -> Study:
    """Build a study from a mapping with the structure of a study file. Raises ConfigurationError.

    NumPy scalars and arrays are accepted, because hyperparameter sweeps often produce them.
    """
    try:
        encoded = msgspec.json.encode(content, enc_hook=_encode_numpy)
        plain = msgspec.json.decode(encoded, type=dict[str, object])
    except (TypeError, msgspec.MsgspecError) as error:
        raise ConfigurationError(f"the study can't be represented as a study file: {error}") from None

    study = _to_study(plain, _INLINE_SOURCE)
    _validate_task_options(study, _INLINE_SOURCE)
    return study


def _encode_numpy(value: object) -> object:
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    raise TypeError(f"{type(value).__name__} is not a string, number, boolean, list or table")


def _validate_task_options(study: Study, path: Path | str) -> None:
    """Validate the task options as far as possible without the task's code."""
    try:
        task_type(study.task).validate(study)
    except OperatorError as error:
        raise ConfigurationError(f"{path}: {error}") from None


def read_initial_model(study: Study, base_dir: Path) -> Buffer | None:
    """Return the initial model file that ``study.initial`` names, or None if it names no file. It is not loaded.

    A relative path is resolved against ``base_dir``, the study file's directory. Raises ConfigurationError.
    """
    if study.initial is None or study.initial.startswith(STUDY_REF_PREFIX):
        return None

    path = base_dir / study.initial
    try:
        model = _open_model(path)
    except OSError as error:
        raise ConfigurationError(f"initial: {path} can't be read ({error.strerror})") from None

    if _is_pickle(model):
        raise ConfigurationError(f"initial: {path} {NOT_SAFETENSORS}")
    validate_exported_constraints(study, model, path)

    # A program exchanges its whole state dict, and a task only what it trains.
    initial = to_initial_model(model, keeps_added_tensors=task_type(study.task).runs_program)
    return with_exported_schema(initial, path)


def _is_pickle(file: Buffer) -> bool:
    """Return whether ``torch.save`` may have written a file. A safetensors file can begin with the same bytes."""
    try:
        read_metadata(file)
    except RemoteError:
        return bytes(file[:2]) in _PICKLE_PREFIXES
    return False


def _open_model(path: Path) -> Buffer:
    if not path.is_file():
        return path.read_bytes()  # a pipe can be read only once
    return FileBuffer(os.open(path, os.O_RDONLY), path.parent)


def parse_study(text: str, path: Path | str) -> Study:
    """Parse the text of a study file. Raises ConfigurationError; ``path`` is only used in its message."""
    return _to_study(parse_toml(text, path), path)


def _to_study(content: dict[str, object], path: Path | str) -> Study:
    study = with_default_options(convert_typed(content, Study, path))
    if problem := find_study_error(study):
        raise ConfigurationError(f"{path}: {problem}")
    return study


def render_study(study: Study) -> str:
    """Render a study as TOML that parses to the same study. Most default values are omitted."""
    texts = {"name": study.name, "description": study.description, "initial": study.initial}
    top_level: dict[str, Value] = {key: text for key, text in texts.items() if text}
    if study.trial is not msgspec.UNSET:
        top_level["trial"] = study.trial
    parts = [render_pairs(top_level)]

    task_without_options = msgspec.structs.replace(study.task, options={})
    parts.append(render_section("task", task_without_options, always_show=("name", "data")))
    options = with_unset_options(study).task.options
    if options:
        parts.append(render_nested_table("task.options", options))

    shown = ("interval_s", "deadline_s") if study.kind.has_model else ("deadline_s",)
    parts += [
        render_section("rounds", study.rounds, always_show=shown, has_comment=study.kind.has_model),
        render_section("training", study.training),
        render_section("aggregation", study.aggregation),
        render_section("delivery", study.delivery),
        render_section("privacy", study.privacy, always_show=("exchange",)),
    ]
    if study.amends:
        parts.append(render_nested_table("amends", msgspec.to_builtins(study.amends)))
    return "".join(parts)
