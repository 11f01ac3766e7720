"""Study files: read, checked, and written."""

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
"""Begins ``Study.initial`` if that names another study."""
_IN_PROGRAM = "the study"
"""Used instead of a file's name in errors."""
_UNSAID = "privacy.exchange is missing, so it is sealed: each leader reads every site's update. "


def load_study(path: Path) -> Study:
    """Read a study file. Raises ConfigurationError, which has the file, the key and the allowed values."""
    return _with_options(parse_study(read(path), path), path)


def load_with_notice(path: Path, members: int) -> tuple[Study, str]:
    """Read a study file. Return the study, and a sentence for its operator if leaders will read updates.

    The sentence is empty if the file names an exchange, or if a cluster with this many members has no choice.
    """
    text = read(path)  # once: it may be a pipe
    study = _with_options(parse_study(text, path), path)
    if "exchange" in tomllib.loads(text).get("privacy", {}) or not can_sum(study, members):
        return study, ""
    without = "" if study.delivery == Delivery() else ", without the section [delivery]"
    return study, f'{_UNSAID}exchange = "sum" hides them{without}.'


def study_of(content: Mapping[str, object]) -> Study:
    """Return a study from the content of a study file as a mapping. Raises ConfigurationError.

    The mapping may have NumPy's numbers, because programs that compare settings often use them.
    """
    try:
        plain = msgspec.json.decode(msgspec.json.encode(content, enc_hook=_plain), type=dict[str, object])
    except (TypeError, msgspec.MsgspecError) as error:
        raise ConfigurationError(f"the study is not what a study file can hold: {error}") from None
    return _with_options(_checked(converted(plain, Study, _IN_PROGRAM), _IN_PROGRAM), _IN_PROGRAM)


def _plain(value: Any) -> object:
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    raise TypeError(f"{type(value).__name__} is no text, number, true, false, list or table")


def _with_options(study: Study, path: Path | str) -> Study:
    """Return the study if its task's options are valid, as far as that can be checked without the task's code."""
    if study.task.name == "tabular":
        try:
            options.parse(study.task.options)
        except OperatorError as error:
            raise ConfigurationError(f"{path}: {error}") from None
    return study


def read_initial(study: Study, folder: Path) -> bytes | None:
    """Return the bytes of the file that ``study.initial`` names, if it names one. Raises ConfigurationError.

    ``folder``: the study file's.
    """
    if study.initial is None or study.initial.startswith(OTHER_STUDY):
        return None
    path = folder / study.initial
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigurationError(f"initial: {path} can't be read ({error.strerror})") from None


def parse_study(text: str, path: Path | str) -> Study:
    """Parse a study file's text. Raises ConfigurationError, which has ``path`` as the file's name."""
    return _checked(typed(text, Study, path), path)


def _checked(study: Study, path: Path | str) -> Study:
    if problem := problem_of(study):
        raise ConfigurationError(f"{path}: {problem}")
    return study


def render_study(study: Study) -> str:
    """Return the file's text; reading it gives the same study. Defaults are left out, except the task."""
    told = {key: value for key in ("name", "description", "initial") if (value := getattr(study, key))}
    task, more = msgspec.structs.replace(study.task, options={}), study.task.options
    parts = [lines(told), section("task", task, shown=("name", "data"))]
    parts += [tables("task.options", more)] if more else []
    parts.append(section("rounds", study.rounds, shown=("interval_s", "deadline_s")))
    parts += [section(name, getattr(study, name)) for name in ("training", "aggregation", "delivery", "privacy")]
    return "".join(parts)
