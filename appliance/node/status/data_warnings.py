"""The warnings about this site's data, with the study's names of columns and classes."""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from appliance.aggregation.column_comparison import compare_columns, is_outlying
from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.serialization import Array
from appliance.aggregation.share_comparison import ADVICE
from appliance.common.fault_registry import Fault
from appliance.common.ids import StudyName
from appliance.common.problems.faults import SUSPECT_DATA
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.status.data_checks import HIGH_RECALL, LOW_RECALL
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type

MAX_NAMES = 3
LABEL_ADVICE = "check whether this site's labels are swapped or coded differently"


class DataWarning(NamedTuple):
    study: StudyName
    finding: str
    advice: str


class _Column(NamedTuple):
    """A column's name, its position in the statistics, and the position of its logarithm if it has one."""

    name: str
    position: int
    log_position: int | None = None


def data_fault(warnings: Sequence[DataWarning]) -> Fault:
    """Combine all current warnings into a single fault."""
    reasons = [f"{warning.finding}: {warning.advice}" for warning in warnings]
    findings = [_sentence(warning.finding) for warning in warnings]
    distinct_advice = dict.fromkeys(_sentence(warning.advice) for warning in warnings)
    return Fault(
        SUSPECT_DATA,
        reason="; ".join(reasons),
        findings=" ".join(findings),
        advice=" ".join(distinct_advice),
        studies=sorted({warning.study for warning in warnings}),
    )


def find_suspect_studies(faults: Iterable[Fault]) -> list[StudyName]:
    """Return the studies whose findings the fault about this site's data combines."""
    return next((fault.facts["studies"] for fault in faults if fault.problem is SUSPECT_DATA), [])


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def column_warnings(study: Study, own: ColumnSums, pooled: Array, *, is_included: bool) -> list[DataWarning]:
    """Return the warnings about columns that stand apart at this site, or that have no pooled statistics."""
    columns = _columns(study, count=pooled.shape[1])
    value_counts = pooled[0]
    empty = [column.name for column in columns if not value_counts[column.position]]

    warnings = []
    if empty and not study.has_private_trees:  # their bins need no statistics
        finding = f"the study {study.name} can't standardize {_list_briefly(empty)}"
        advice = f"no site has reported {MIN_ROWS} values, so the model may be poor; add rows and start a new study"
        if study.privacy.epsilon is not None:
            advice = "the sites have too few values for the noise; use fewer columns, or a larger privacy.epsilon"
        warnings.append(DataWarning(study=study.name, finding=finding, advice=advice))
    if study.privacy.epsilon is not None:  # the noise can exceed any threshold
        return warnings

    comparisons = compare_columns(own, pooled, is_included=is_included)
    outlying = []
    for name, position, log_position in columns:
        values = comparisons[position]
        if not values:
            continue
        logarithms = None if log_position is None else comparisons[log_position]
        if is_outlying(values, logarithms):
            outlying.append(
                f"{name} has a mean of {values.mean:.5g} here and {values.other_mean:.5g} at the other sites"
            )

    if outlying:
        advice = (
            "check the unit, and whether a code such as 0 or 999 stands for a missing value; after a correction, start "
            "a new study"
        )
        warnings.append(
            DataWarning(
                study=study.name, finding=f"in the study {study.name}, {_list_briefly(outlying)}", advice=advice
            )
        )
    return warnings


def share_warning(study: Study, findings: Sequence[str]) -> DataWarning:
    """Return the warning about shares of values, or of missing values, that differ at this site."""
    if not study.kind.has_model:  # each finding of an analysis has its own advice
        first = escape_unprintable(findings[0]).removesuffix(".")
        advice = f"see the trainer's log for all findings ({len(findings)})"
        return DataWarning(study=study.name, finding=f"in the study {study.name}, {first}", advice=advice)

    return DataWarning(study=study.name, finding=f"in the study {study.name}, {_list_briefly(findings)}", advice=ADVICE)


def describe_inverted_auroc(auroc: float) -> str:
    return f"the global model's AUROC is {auroc:.2f} here, which is significantly below chance"


def auroc_warning(study: Study, auroc: float) -> DataWarning:
    return DataWarning(
        study=study.name, finding=f"in the study {study.name}, {describe_inverted_auroc(auroc)}", advice=LABEL_ADVICE
    )


def label_warning(study: Study, classes: Collection[int]) -> DataWarning:
    """Return the warning about classes with a low recall at this site only."""
    names = _list_option(study, "classes")
    labels = []
    for index in sorted(classes):
        label = names[index] if index < len(names) else str(index)
        labels.append(label)

    noun = "class" if len(classes) == 1 else "the classes"
    return DataWarning(
        study=study.name,
        finding=f"in the study {study.name}, the recall of {noun} {_list_briefly(labels)} is below "
        f"{100 * LOW_RECALL:.0f} % here and above {100 * HIGH_RECALL:.0f} % at the other sites",
        advice=LABEL_ADVICE,
    )


def _columns(study: Study, count: int) -> list[_Column]:
    """Return the columns of statistics with ``count`` positions. If the study's names do not fit, number them."""
    features = _list_option(study, "numbers")
    is_regression = not _list_option(study, "classes")

    # The statistics hold the features, then their logarithms, and last the target of a regression.
    expected_count = 2 * len(features)
    if is_regression:
        expected_count += 1
    if not task_type(study.task).has_feature_columns or count != expected_count:
        return [_Column(name=f"column {index + 1}", position=index) for index in range(count)]

    columns = []
    for index, name in enumerate(features):
        columns.append(_Column(name=name, position=index, log_position=len(features) + index))
    if is_regression:
        target = str(study.task.options.get("label"))
        columns.append(_Column(name=escape_unprintable(target), position=count - 1))
    return columns


def _list_option(study: Study, key: str) -> list[str]:
    """Return the items of a task option as printable texts; empty if the option is not a list."""
    values = study.task.options.get(key)
    if not isinstance(values, list | tuple):
        return []
    return [escape_unprintable(str(value)) for value in values]


def _list_briefly(items: Sequence[str]) -> str:
    """List the first few items, e.g. "age, height, weight (and 2 more)"."""
    text = ", ".join(items[:MAX_NAMES])
    omitted = len(items) - MAX_NAMES
    if omitted > 0:
        text += f" (and {omitted} more)"
    return text
