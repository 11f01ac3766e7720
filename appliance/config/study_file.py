"""Loading, validation and rendering of study files."""

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from appliance.common.errors import ConfigurationError, OperatorError
from appliance.common.settings import Delivery
from appliance.common.study import Study, can_sum, problem_of
from appliance.config.template import lines, section, tables
from appliance.config.toml import converted, read, typed
from appliance.trainer.tabular import options

OTHER_STUDY = "study:"
"""Prefix of ``Study.initial`` when it refers to another study instead of a file."""
_IN_PROGRAM = "the study"
"""Replaces the file name in errors about a study that was given as a mapping."""
_UNSAID = "privacy.exchange is not set and defaults to sealed: the aggregator can read every site's update. "


def load_study(path: Path) -> Study:
    """Read a study file. Raises ConfigurationError with the file, the key and the allowed values."""
    return _with_options(parse_study(read(path), path), path)


def load_with_notice(path: Path, members: int) -> tuple[Study, str]:
    """Read a study file. Return the study, and a warning if it omits secure aggregation without saying so.

    The warning is empty if the file sets ``privacy.exchange``, or if this study can't use secure aggregation with
    this many members.
    """
    text = read(path)  # read only once: it may be a pipe
    study = _with_options(parse_study(text, path), path)
    if "exchange" in tomllib.loads(text).get("privacy", {}) or not can_sum(study, members):
        return study, ""
    without = "" if study.delivery == Delivery() else ", and remove the [delivery] section"
    return study, f'{_UNSAID}For secure aggregation, set exchange = "sum"{without}.'


def study_of(content: Mapping[str, object]) -> Study:
    """Build a study from a mapping with the structure of a study file. Raises ConfigurationError.

    NumPy scalars and arrays are accepted, because hyperparameter sweeps often produce them.
    """
    try:
        plain = msgspec.json.decode(msgspec.json.encode(content, enc_hook=_plain), type=dict[str, object])
    except (TypeError, msgspec.MsgspecError) as error:
        raise ConfigurationError(f"the study can't be represented as a study file: {error}") from None
    return _with_options(_checked(converted(plain, Study, _IN_PROGRAM), _IN_PROGRAM), _IN_PROGRAM)


def _plain(value: Any) -> object:
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    raise TypeError(f"{type(value).__name__} is not a string, number, boolean, list or table")


def _with_options(study: Study, path: Path | str) -> Study:
    """Validate the task options as far as possible without the task's code, and return the study."""
    if study.task.name == "tabular":
        try:
            options.parse(study.task.options)
        except OperatorError as error:
            raise ConfigurationError(f"{path}: {error}") from None
    return study


def read_initial(study: Study, folder: Path) -> bytes | None:
    """Return the initial model file that ``study.initial`` names, or None if it names no file.

    A relative path is resolved against ``base_dir``, the study file's directory. Raises ConfigurationError.
    """
    if study.initial is None or study.initial.startswith(OTHER_STUDY):
        return None
    path = folder / study.initial
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigurationError(f"initial: {path} can't be read ({error.strerror})") from None


def parse_study(text: str, path: Path | str) -> Study:
    """Parse the text of a study file. Raises ConfigurationError; ``path`` is only used in its message."""
    return _checked(typed(text, Study, path), path)


def _checked(study: Study, path: Path | str) -> Study:
    if problem := problem_of(study):
        raise ConfigurationError(f"{path}: {problem}")
    return study


def render_study(study: Study) -> str:
    """Render a study as TOML that parses to the same study. Most default values are omitted."""
    told = {key: value for key in ("name", "description", "initial") if (value := getattr(study, key))}
    task, more = msgspec.structs.replace(study.task, options={}), study.task.options
    parts = [lines(told), section("task", task, shown=("name", "data"))]
    parts += [tables("task.options", more)] if more else []
    parts.append(section("rounds", study.rounds, shown=("interval_s", "deadline_s")))
    parts += [section(name, getattr(study, name)) for name in ("training", "aggregation", "delivery", "privacy")]
    return "".join(parts)
