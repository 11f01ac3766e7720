"""Chooses a study's ``split`` from descriptions. It never depends on the features, the cohort or the model."""

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.config.template import Value
from appliance.drafting.columns import FEATURE_KINDS, Kind, has_identifier_name
from appliance.drafting.described_columns import PooledColumn, PooledColumns
from appliance.drafting.split_choice import (
    SplitChoices,
    SplitDraft,
    describe_split,
    fitting_names,
    has_metadata_name,
)

_RISK = "If a person has several rows, the metrics are then too optimistic"


def described_split(columns: PooledColumns, choices: SplitChoices) -> SplitDraft:
    """Draft the split. Raises OperatorError."""
    keys, warnings = _choose_group(columns, choices)
    if choices.time:
        time = columns.require(choices.time)
        if not time.may_hold_numbers:
            raise OperatorError(f"--time needs dates or numbers ({time.name}: {time.describe_types()})")
        keys["time"] = time.name

    if choices.time or "group" not in keys or "fallback" in keys:
        keys["columns"] = [*_deciding_columns(columns)]
        # Without this key each site decides from its rows, which differential privacy does not allow.
        if columns.sites.with_budget and not choices.time:
            keys["copies"] = "together"
    return SplitDraft(keys=keys, description=describe_split(keys), warnings=warnings)


def _grouping_sites(column: PooledColumn) -> list[str]:
    return [site for site, version in column.versions.items() if version.is_group]


def _is_agreed_identifier(column: PooledColumn) -> bool:
    """One site's word does not make a group of what the others know as a feature."""
    has_majority = 2 * len(_grouping_sites(column)) > len(column.detailed)
    return has_majority or column.kinds == {Kind.IDENTIFIER}


def _choose_group(columns: PooledColumns, choices: SplitChoices) -> tuple[dict[str, Value], list[str]]:
    """Return the keys ``group`` and ``fallback`` where they are needed, and warnings."""
    if choices.no_group:
        return {}, []
    if choices.group and choices.group not in columns:  # operators often leave identifiers out of a description
        return {"group": choices.group}, [f"no site describes {choices.group}; a site without it can't run the study."]

    marked = [column for column in columns if _grouping_sites(column)]
    if choices.group:
        group = columns.find(choices.group)
    else:
        identifiers = [column for column in marked if _is_agreed_identifier(column)]
        if not identifiers:
            return {}, [
                f"the descriptions show no common identifier of persons, so rows are split. {_RISK}: use --group."
            ]
        group = max(identifiers, key=lambda column: len(_grouping_sites(column)))

    keys: dict[str, Value] = {"group": group.name}
    warnings = []
    if group.lacking:
        keys["fallback"] = True
        warnings.append(
            f"{group.name} is not described at {format_names(group.lacking)}. A site that lacks it splits rows. "
            f"{_RISK}: have its identifier mapped to {group.name} in node.toml."
        )

    dissenting = {site for column in marked if column is not group for site in _grouping_sites(column)}
    if sites := dissenting.difference(group.lacking):
        warnings.append(
            f"at {format_names(sites)}, a column other than {group.name} identifies persons; see data list."
        )
    return keys, warnings


def _deciding_columns(columns: PooledColumns) -> list[str]:
    """Return the names for ``split.columns``: what varies, outlasts an export, and if possible is at every site."""
    lasting = []
    for column in columns:
        kind = column.common_kind()
        may_be_feature = kind in FEATURE_KINDS or (kind == Kind.UNKNOWN and not has_identifier_name(column.name))
        if may_be_feature and not column.is_constant_at_each_site and not has_metadata_name(column.name):
            lasting.append(column)

    typed = [column for column in lasting if column.kinds]
    shared = [column for column in typed if not column.lacking]
    for candidates in (shared, typed, lasting):
        if len(candidates) > 1:  # the label alone can't decide
            return fitting_names([column.as_kind(Kind.UNTYPED) for column in candidates])
    raise OperatorError("too few columns are described to tell rows apart; name an identifier with --group")
