"""Chooses a study's ``split`` from descriptions. It never depends on the features, the cohort or the model."""

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.drafting.columns import FEATURE_KINDS, Column, Kind, has_identifier_name
from appliance.drafting.described_columns import PooledColumn, PooledColumns
from appliance.drafting.split_choice import SplitChoices, SplitDraft, split_keys, survival_hint

_RISK = "If a person has several rows, the metrics are then too optimistic"


def described_split(columns: PooledColumns, choices: SplitChoices, label: str) -> SplitDraft:
    """Draft the split. Raises OperatorError."""
    group, warnings = _choose_group(columns, choices)
    time = None
    if choices.time:
        column = columns.require(choices.time)
        if not column.may_hold_numbers:
            raise OperatorError(f"--time needs dates or numbers ({column.name}: {column.describe_types()})")
        time = column.name
        warnings += survival_hint(Column(name=time, kind=column.common_kind()), label)

    keys = split_keys(group, time, _shared_columns(columns))
    if "columns" not in keys and (group is None or group.is_optional):
        raise OperatorError(
            "too few columns are described to tell rows apart", remedy="name an identifier with --group"
        )
    # Without this key each site decides from its rows, which differential privacy does not allow.
    if "columns" in keys and columns.sites.with_budget and not time:
        keys["copies"] = "together"
    return SplitDraft(keys=keys, warnings=warnings)


def described_person(columns: PooledColumns) -> PooledColumn | None:
    """Return the identifier that most sites have published; None if they agree on none."""
    identifiers = [column for column in columns if _grouping_sites(column) and _is_agreed_identifier(column)]
    return max(identifiers, key=lambda column: len(_grouping_sites(column)), default=None)


def _grouping_sites(column: PooledColumn) -> list[str]:
    return [site for site, version in column.versions.items() if version.is_group]


def _is_agreed_identifier(column: PooledColumn) -> bool:
    """One site's word does not make a group of what the others know as a feature."""
    has_majority = 2 * len(_grouping_sites(column)) > len(column.detailed)
    return has_majority or column.kinds == {Kind.IDENTIFIER}


def _choose_group(columns: PooledColumns, choices: SplitChoices) -> tuple[Column | None, list[str]]:
    """Return the group column or None, and warnings."""
    if choices.no_group:
        return None, []
    if choices.group and choices.group not in columns:  # operators often leave identifiers out of a description
        undescribed = Column(name=choices.group, kind=Kind.IDENTIFIER)
        return undescribed, [f"no site describes {choices.group}. Check its spelling, because every site needs it."]

    group = columns.find(choices.group) if choices.group else described_person(columns)
    if group is None:
        return None, []

    warnings = []
    if group.lacking:
        warnings.append(
            f"{group.name} is not described at {format_names(group.lacking)}. A site that lacks it splits rows. "
            f"{_RISK}: have its identifier mapped to {group.name} in node.toml."
        )

    dissenting = {site for column in columns if column is not group for site in _grouping_sites(column)}
    if sites := dissenting.difference(group.lacking):
        warnings.append(
            f"at {format_names(sites)}, a column other than {group.name} identifies persons; see data list."
        )
    return group.as_kind(Kind.IDENTIFIER), warnings


def _shared_columns(columns: PooledColumns) -> list[Column]:
    """Return the candidates for ``split.columns``: what varies, and if possible is at every site."""
    varying = []
    for column in columns:
        kind = column.common_kind()
        may_be_feature = kind in FEATURE_KINDS or (kind == Kind.UNKNOWN and not has_identifier_name(column.name))
        if may_be_feature and not column.is_constant_at_each_site:
            varying.append(column)

    typed = [column for column in varying if column.kinds]
    shared = [column for column in typed if not column.lacking]
    for candidates in (shared, typed, varying):
        if len(candidates) > 1:  # the label alone can't decide
            return [Column(name=column.name, kind=column.common_kind()) for column in candidates]
    return []
