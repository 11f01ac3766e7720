"""The minimum counts of a training cohort. To other members, too few rows must look like no row.

The counts apply at each site, not to the total, because the members see which sites take part in a round.
"""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.disclosure import describe_where
from appliance.analysis.statistics.suppression import is_few
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.errors import SmallCohortError
from appliance.tables.identifiers import PersonKeys, count_persons, declared_id
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import listed_keys
from appliance.task_types.tabular_options import Options
from appliance.trainer.tabular.cohort_values import RareSelection

Mask = NDArray[np.bool_]


def read_person_keys(table: Table, groups: NDArray[np.int64] | None) -> PersonKeys:
    """Return the keys that the minimum counts: the split's groups and the declared identifier. Raises DataError."""
    keys = [] if groups is None else [groups]
    if declared := declared_id(table):
        _, persons = table.identifier_column(declared)
        keys.append(persons)
    return keys


def selects_rows(options: Options) -> bool:
    """Return whether the study decides which rows it uses, or which rows have a label."""
    expectations = options.expect or {}
    has_label_range = options.label in expectations and expectations[options.label].has_range
    return bool(options.where) or has_label_range or options.label in options.cohort.derived


def find_shortage(table: Table, options: Options, usable: Mask, persons: PersonKeys) -> SmallCohortError | None:
    """Return an error unless the ``usable`` rows of the cohort have enough persons, in total and in each class."""
    if not selects_rows(options):
        return None

    selected = usable & table.in_cohort
    subsets = {"with a label": selected}
    if options.classes:
        values, indices = table.categorical_column(options.label, options.classes)
        for name, key in zip(options.classes, listed_keys(options.classes), strict=True):
            has_class = np.array([value == key for value in values])[indices]
            subsets[f"of the class {escape_unprintable(name)}"] = has_class & selected

    causes = [text for text in table.file.warnings if isinstance(text, RareSelection)]
    remedy = "Refuse the study, or start one with a wider cohort or fewer classes"
    if causes:
        remedy += f". But first check the codes: {causes[0]}"

    noun = "persons or groups" if persons else "rows"
    for description, rows in subsets.items():
        if count_persons(rows, persons) < MIN_ROWS:
            reason = f"the cohort has fewer than {MIN_ROWS} {noun} {description}"
            error = SmallCohortError(f"{table.file.path}: {reason}, so this site can't take part. {remedy}")
            error.reason = reason
            error.lacks_only_class = rows is not selected
            return error
    return None


def cohort_report(table: Table, options: Options, labelled: Mask) -> Iterator[str]:
    """Yield how many of the labelled rows are in the cohort, for this site's operator."""
    if not options.where:
        return

    total = int(labelled.sum())
    left_out = int(np.sum(labelled & ~table.in_cohort))
    yield f"the cohort has {total - left_out} of {total} labeled rows"
    # No error: a site that failed for one such row, but not for none, would disclose that row.
    if is_few(left_out):
        yield warning_line(f"the cohort lacks only {left_out} of the rows, which a study of all rows would reveal")


def outside_warning(table: Table, options: Options) -> str:
    """Return a warning if a table to predict has rows outside the cohort; otherwise an empty string."""
    outside = np.count_nonzero(~table.in_cohort)
    if not outside:
        return ""
    conditions = describe_where(options.cohort)
    return f"{outside} of {table.num_rows} rows are outside the cohort that trained the model ({conditions})"


def merge_small_groups(
    features: NDArray[np.float32], options: Options, persons: PersonKeys
) -> tuple[NDArray[np.float32], list[str]]:
    """Return the features with each small group of a derived column merged into the nearest group, and warnings.

    Narrow cuts would otherwise give one row an input of its own. Leaving the rows out would show in the row count.
    """
    warnings: list[str] = []
    derived = options.cohort.derived
    if derived.keys() & options.categories.keys():
        features = features.copy()

    for index, (name, listed) in enumerate(options.categories.items(), start=len(options.numbers)):
        if name not in derived or isinstance(listed, int):
            continue

        codes = features[:, index]  # a view; 0 is a missing value
        counts = {code: count_persons(codes == code, persons) for code in range(1, len(listed) + 1)}
        large = np.array([code for code, count in counts.items() if count >= MIN_ROWS])
        for code, count in counts.items():
            if not is_few(count):
                continue
            nearest = large[np.abs(large - code).argmin()] if len(large) else 0
            codes[codes == code] = nearest
            target = listed[nearest - 1] if nearest else "missing"
            text = f"{name}: {listed[code - 1]} has fewer than {MIN_ROWS} rows or groups, and counts as {target}"
            warnings.append(warning_line(escape_unprintable(text)))
    return features, warnings
