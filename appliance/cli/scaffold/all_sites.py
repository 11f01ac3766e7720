"""Chooses the columns of a training study so that it suits all sites, from the tables that are available."""

from collections.abc import Sequence
from dataclasses import replace

from appliance.cli.scaffold.columns import Column, Kind, infer_column, kind_elsewhere, sort_values, value_counts
from appliance.tables.table import Table
from appliance.tables.value_matching import CodeList, code_value, normalize_value, normalizer

_MAX_MERGED_VALUES = 100


def infer_columns(tables: Sequence[Table], label: str, *, is_complete: bool, has_protocol_3: bool) -> list[Column]:
    """Infer all columns but the label. This site's table is the first; ``is_complete`` if no site has another."""
    by_name, unnamed = dict[str, list[Column]](), list[Column]()
    for index, table in enumerate(tables):
        names = [each for each in table.names if each != table.file_name(label)]
        columns = [infer_column(table, each, table.mapping.study_name(each)) for each in names]
        for column in (*columns, *(Column(each, Kind.UNREADABLE) for each in table.unreadable)):
            if column.kind != Kind.BAD_NAME:
                by_name.setdefault(normalize_value(column.name), []).append(replace(column, table=index))
            elif not index:
                unnamed.append(column)
    result = []
    for found in by_name.values():
        varying = [each for each in found if each.kind not in {Kind.CONSTANT, Kind.EMPTY}]
        column = _merge(varying) if varying else _merge_constant(found, tables, is_complete=is_complete)
        constant = [each for each in found if each.kind == Kind.CONSTANT]
        kinds = {each.kind for each in varying} | {kind_elsewhere(tables[each.table], each.name) for each in constant}
        column = replace(column, is_mixed=len(kinds - {Kind.CONSTANT}) > 1)
        if has_protocol_3:
            result.append(replace(column, is_optional=len(found) < len(tables)))
        elif not found[0].table:
            result.append(found[0] if column.kind == Kind.UNTYPED else column)
    return result + unnamed


def _deciding_column(found: Sequence[Column]) -> Column:
    """Return the first column of the kind that suits all tables. The one with most values is the best evidence."""
    kind = max(found, key=lambda each: each.present).kind
    kinds = {each.kind for each in found}
    if Kind.UNREADABLE in kinds:
        kind = Kind.UNREADABLE
    elif kinds == {Kind.NUMBER, Kind.CATEGORY} and all(each.distinct <= _MAX_MERGED_VALUES for each in found):
        kind = Kind.CATEGORY  # such as the stages 1 and 2 in one table, and 2a in another
    return next(each for each in found if each.kind == kind)


def _merge(found: Sequence[Column]) -> Column:
    """Return one column, with the category values of all."""
    first = _deciding_column(found)
    values = [*first.values]
    if first.kind != Kind.CATEGORY:
        return first
    distinct, is_disjoint = first.distinct, False
    for column in found:
        normalize = normalizer(column.values if _count_cased(column.values) > _count_cased(values) else values)
        listed = CodeList(map(normalize, values))
        new = [value for value in column.values if listed.find(normalize(value)) is None]
        is_disjoint |= bool(first.values and new and new == column.values)
        values, distinct = values + new, max(distinct + len(new), column.distinct)
    values = sort_values(values) if first.values and len(values) <= _MAX_MERGED_VALUES else []
    return replace(first, values=values, distinct=distinct, is_disjoint=is_disjoint)


def _count_cased(values: Sequence[str]) -> int:
    return len(values) - len({*map(normalize_value, values)})


def _merge_constant(found: Sequence[Column], tables: Sequence[Table], *, is_complete: bool) -> Column:
    """Return a column that varies in none of the tables. It may still differ between them, or vary at other sites."""
    first = next((each for each in found if each.kind == Kind.CONSTANT), found[0])
    counts = (value_counts(tables[each.table], tables[each.table].file_name(each.name)) for each in found)
    values = {code_value(normalize_value(value)) for each in counts for value in each}
    if is_complete and len(values) <= 1:
        return first
    kind = kind_elsewhere(tables[first.table], first.name)
    is_site_code = is_complete and kind == Kind.NUMBER
    return replace(first, kind=Kind.CATEGORY if is_site_code else kind, is_constant=True)
