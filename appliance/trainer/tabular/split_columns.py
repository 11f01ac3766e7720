"""A table's rows as ``split.columns`` identifies them, whatever the study's features, label and cohort."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.common.data_problems import DataError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.toml_text import format_setting
from appliance.tables.copies import MAX_DISTINCT_SHARE, count_copies
from appliance.tables.equal_rows import count_distinct
from appliance.tables.row_identity import row_hashes
from appliance.tables.table import Table
from appliance.task_types.tabular_options import Split
from appliance.trainer.evaluation.key_arrays import Keys, earlier_copies


@dataclass(frozen=True, slots=True)
class IdentifiedRows:
    """The keys of a table's rows.

    Attributes:
        columns: the columns of ``split.columns`` that the table has.
        keys, unused: the keys of the rows that the study uses, and of all other rows.
        copy_numbers: for each used row, the number of equal rows before it; None if copies share a side.
    """

    columns: tuple[str, ...]
    keys: Keys
    unused: Keys
    copy_numbers: NDArray[np.int64] | None


def identify_rows(table: Table, split: Split, is_used: NDArray[np.bool_]) -> IdentifiedRows | None:
    """Return the keys of a table's rows; None without ``split.columns``. Raises OperatorError."""
    if not split.columns:
        return None

    columns = tuple(table.find_columns(split.columns))
    if not columns:
        raise DataError(_describe_lacking(table, list(split.columns)), "missing-column")

    keys = row_hashes(table, columns)
    rule = split.copies
    if not rule and count_distinct(keys) <= MAX_DISTINCT_SHARE * len(keys):
        rule = count_copies(table, columns).rule

    copy_numbers = None
    if rule == "separate":
        copy_numbers = earlier_copies(keys)[is_used]
    return IdentifiedRows(columns=columns, keys=keys[is_used], unused=keys[~is_used], copy_numbers=copy_numbers)


def uses_fallback(table: Table, split: Split) -> bool:
    """Return whether the table lacks the group column, and the study allows that."""
    return bool(split.fallback and split.group and not table.has_column(split.group))


def lacking_column_warnings(table: Table, split: Split) -> list[str]:
    """Return warnings of the fallback, and of listed columns whose absence neither the study nor the site declares."""
    warnings = []
    if uses_fallback(table, split):
        text = (
            f"the table has no column {split.group}, so split.fallback applies. If a person has several rows, they "
            "may train and validate, and the metrics are too optimistic"
        )
        warnings.append(escape_unprintable(text))

    mapping = table.mapping
    expected = [name for name in split.columns or () if mapping.name_at_site(name) and not mapping.may_lack(name)]
    present = table.find_columns(expected)
    if lacking := [name for name in expected if name not in present]:
        warnings.append(_describe_lacking(table, lacking))
    return warnings


def _describe_lacking(table: Table, columns: list[str]) -> str:
    names = ", ".join(columns)[:200]
    return escape_unprintable(
        f"{table.file.path} lacks {names} of split.columns. In node.toml, under this data, map each column or "
        f"declare it absent: {format_setting('columns', {columns[0]: False})}"
    )
