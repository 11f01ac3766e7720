"""Applies the minimum of ``apply_range`` to the rows that a study uses, and to their groups."""

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.suppression import is_few
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.identifiers import PersonKeys, count_persons
from appliance.tables.report_lines import warning_line
from appliance.task_types.tabular_options import Options


def clear_rare_features(
    features: NDArray[np.float32], options: Options, is_used: NDArray[np.bool_], persons: PersonKeys
) -> list[str]:
    """Make a feature missing, in place, if only a few used rows or groups are in its range. Return warnings.

    A range with enough values in the table can still hold only one patient of a cohort, or one patient's visits.
    """
    if not options.expect:
        return []

    ranged = {name for name, expectation in options.expect.items() if expectation.has_range}
    cohort = options.cohort
    warnings: list[str] = []
    for index, name in enumerate(options.numbers):
        if ranged.isdisjoint(cohort.sources(name)):
            continue

        count = count_persons(is_used & ~np.isnan(features[:, index]), persons)
        if is_few(count) and count < count_persons(is_used, persons):
            features[:, index] = np.nan
            text = f"{name} is read as missing: fewer than {MIN_ROWS} of the study's rows or groups have a valid value"
            warnings.append(warning_line(escape_unprintable(text)))
    return warnings
