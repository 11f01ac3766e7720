"""The warnings about this site's data, with the study's names of columns and classes."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from appliance.aggregation.column_comparison import compare_columns, is_outlying
from appliance.aggregation.column_statistics import MIN_ROWS, ColumnSums
from appliance.aggregation.serialization import Array
from appliance.common.fault_registry import Fault
from appliance.common.problems.faults import SUSPECT_DATA
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.task_types.registry import task_type
from appliance.node.status.data_checks import HIGH_RECALL, LOW_RECALL
from appliance.protocol.study import Study

MAX_NAMES = 3


class DataWarning(NamedTuple):
    finding: str
    advice: str


def data_fault(warnings: Sequence[DataWarning]) -> Fault:
    """Return the one fault for all current warnings."""
    return Fault(
        SUSPECT_DATA,
        reason="; ".join(f"{finding}: {advice}" for finding, advice in warnings),
        findings=" ".join(_sentence(each.finding) for each in warnings),
        advice=" ".join(dict.fromkeys(_sentence(each.advice) for each in warnings)),
    )


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def column_warnings(study: Study, own: ColumnSums, pooled: Array, *, is_included: bool) -> list[DataWarning]:
    """Return the warnings about columns that stand apart at this site, or that have no pooled statistics."""
    columns, warnings = _columns(study, pooled.shape[1]), []
    if empty := [name for name, index, _ in columns if not pooled[0, index]]:
        advice = f"no site has reported {MIN_ROWS} values, so the model may be poor; add rows and start a new study"
        warnings.append(DataWarning(f"the study {study.name} can't standardize {_enumerate(empty)}", advice))
    if study.privacy.epsilon is not None:  # the noise can exceed any threshold
        return warnings
    comparisons = compare_columns(own, pooled, is_included=is_included)
    outlying = [
        f"{name} has a mean of {values.mean:.5g} here and {values.other_mean:.5g} at the other sites"
        for name, index, logarithm in columns
        if (values := comparisons[index]) and is_outlying(values, None if logarithm is None else comparisons[logarithm])
    ]
    if outlying:
        advice = (
            "check the unit, and whether a code such as 0 or 999 stands for a missing value; after a correction, start "
            "a new study"
        )
        warnings.append(DataWarning(f"in the study {study.name}, {_enumerate(outlying)}", advice))
    return warnings


def label_warning(study: Study, classes: Collection[int]) -> DataWarning:
    """Return the warning about classes with a low recall at this site only."""
    names = _option(study, "classes")
    listed = _enumerate([names[index] if index < len(names) else str(index) for index in sorted(classes)])
    return DataWarning(
        f"in the study {study.name}, the recall of {'class' if len(classes) == 1 else 'the classes'} {listed} is below "
        f"{100 * LOW_RECALL:.0f} % here and above {100 * HIGH_RECALL:.0f} % at the other sites",
        "check whether this site's labels are swapped or coded differently",
    )


def _columns(study: Study, count: int) -> list[tuple[str, int, int | None]]:
    """Return each column's name, its index in the statistics, and the index of its logarithm if there is one."""
    names = _option(study, "numbers")
    target = [] if _option(study, "classes") else [escape_unprintable(str(study.task.options.get("label")))]
    if not task_type(study.task).has_feature_columns or count != 2 * len(names) + len(target):
        return [(f"column {index + 1}", index, None) for index in range(count)]
    return [
        *((name, index, len(names) + index) for index, name in enumerate(names)),
        *((name, count - 1, None) for name in target),
    ]


def _option(study: Study, key: str) -> list[str]:
    values = study.task.options.get(key)
    return [escape_unprintable(str(value)) for value in values] if isinstance(values, list | tuple) else []


def _enumerate(items: Sequence[str]) -> str:
    more = f" (and {len(items) - MAX_NAMES} more)" if len(items) > MAX_NAMES else ""
    return ", ".join(items[:MAX_NAMES]) + more
