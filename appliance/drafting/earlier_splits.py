"""Compares a generated study's split with the study files beside it, which an earlier export may have given."""

from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.study_setup.study_file import load_study
from appliance.tables.value_matching import normalize_value
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options, Split, parse_options


def split_warnings(study: Study, out: Path) -> list[str]:
    """Return a warning if the latest study file of the same table, which may be ``out``, has another split."""
    if not task_type(study.task).has_feature_columns:
        return []

    options = parse_options(study.task.options)
    paths = [path for path in out.parent.glob("*.toml") if path.is_file()]
    for path in sorted(paths, key=lambda path: -path.stat().st_mtime_ns):
        earlier = _read_options(path, study.task.data)
        if earlier is None or not _columns(earlier) & _columns(options):
            continue

        if _deciding_settings(earlier) == _deciding_settings(options):
            return []
        if path == out:
            return [f"the replaced {path} had another split or held_out, so its metrics are from other rows."]
        return [f"{path} validates on other rows. To compare the two studies, give both the same split and held_out."]
    return []


def _read_options(path: Path, dataset: str) -> Options | None:
    """Return the options of a tabular study of the dataset; None for any other file."""
    try:
        task = load_study(path).task
        if task_type(task).has_feature_columns and task.data == dataset:
            return parse_options(task.options)
    except OperatorError:
        pass
    return None


def _columns(options: Options) -> set[str]:
    return {options.label, *options.numbers, *options.categories}


def _deciding_settings(options: Options) -> tuple[object, ...]:
    split = options.split or Split()
    columns = set()
    if split.may_use_columns:
        columns = {normalize_value(name) for name in split.columns or ()}
    return options.held_out, split.group, split.time, split.start, split.copies, columns
