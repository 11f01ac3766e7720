"""Compares a generated study's split with the study files beside it, which an earlier export may have given."""

from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.study_setup.study_file import load_study
from appliance.tables.value_matching import normalize_value
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options, Split, parse_options


def report_other_split(study: Study, out: Path) -> list[tuple[str, str]]:
    """Return a line of the summary if the latest other study file of the same dataset and label has another split."""
    if not task_type(study.task).has_feature_columns:
        return []

    options = parse_options(study.task.options)
    paths = [path for path in out.parent.glob("*.toml") if path.is_file() and path != out]
    for path in sorted(paths, key=lambda path: -path.stat().st_mtime_ns):
        earlier = _read_options(path, study.task.data)
        if earlier is None or earlier.label != options.label:
            continue

        if _deciding_settings(earlier) == _deciding_settings(options):
            return []
        return [("unlike", f"{path} in split or held_out, so their metrics are not comparable")]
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


def _deciding_settings(options: Options) -> tuple[object, ...]:
    split = options.split or Split()
    columns = set()
    if split.may_use_columns:
        columns = {normalize_value(name) for name in split.columns or ()}
    return options.held_out, split.group, split.time, split.start, split.copies, columns
