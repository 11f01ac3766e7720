"""Warns of the columns that differ between sites, and names the sites. A table's path stands for its site."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from appliance.common.absence_reasons import format_names
from appliance.drafting.all_sites import unlisted_values
from appliance.drafting.columns import Column, format_columns

_MAX_FINDINGS = 10
_MAX_SHOWN_CODES = 4


def absence_warnings(columns: Sequence[Column], *, is_described: bool) -> Iterator[str]:
    """Yield one warning for all columns that some site lacks."""
    columns_by_sites = defaultdict[str, list[Column]](list)
    for column in columns:
        if column.lacking:
            columns_by_sites[format_names(column.lacking)].append(column)
    if not columns_by_sites:
        return

    state = "not described at" if is_described else "missing from"
    findings = []
    for sites, absent in columns_by_sites.items():
        verb = "is" if len(absent) == 1 else "are"
        findings.append(f"{format_columns(absent)} {verb} {state} {sites}")
    yield (
        f"{_join(findings)}. Where a table lacks a column, its values count as missing. If it has another name there, "
        f"map it {_remedy(is_described=is_described)}. To leave it out, use --exclude."
    )


def code_warnings(columns: Sequence[Column], *, is_described: bool) -> Iterator[str]:
    """Yield one warning for all categories of which some sites share no value with the other sites."""
    preposition = "at" if is_described else "in"
    findings = [_describe_codes(column, preposition) for column in columns if has_other_codes(column)]
    if findings:
        yield f"{_join(findings)}. If the codes mean the same, map them {_remedy(is_described=is_described)}."


def type_warnings(columns: Sequence[Column]) -> Iterator[str]:
    """Yield one warning for all columns on whose type the tables disagree."""
    findings = []
    for column in columns:
        if len(column.sites_by_kind) > 1 and not has_other_codes(column):
            kinds = [f"{kind} in {format_names(sites)}" for kind, sites in column.sites_by_kind.items()]
            findings.append(f"the type of {column.name} is {', and '.join(kinds)}")
    if findings:
        yield (
            f"{_join(findings)}. Text in a numeric column is an error. If a site uses other codes, map them "
            f"{_remedy(is_described=False)}."
        )


def has_other_codes(column: Column) -> bool:
    return len(_group_sites(column.values_by_site)) > 1


def _group_sites(values_by_site: Mapping[str, list[str]]) -> list[list[str]]:
    """Return the groups of sites that common values connect, the smallest group first."""
    groups: list[list[str]] = []
    for site, values in values_by_site.items():
        joined = [site]
        separate = []
        for group in groups:
            shares_value = any(unlisted_values(values, values_by_site[other]) != values for other in group)
            if shares_value:
                joined += group
            else:
                separate.append(group)
        groups = [joined, *separate]
    return sorted(groups, key=len)


def _describe_codes(column: Column, preposition: str) -> str:
    """Return a text such as "sex is female/male at coast, and f/m elsewhere"."""
    *others, largest = _group_sites(column.values_by_site)
    parts = [f"{_format_codes(column, sites)} {preposition} {format_names(sites)}" for sites in others]

    place = "elsewhere"
    if len(largest) == len(others[-1]):
        place = f"{preposition} {format_names(largest)}"
    return f"{column.name} is {', '.join(parts)}, and {_format_codes(column, largest)} {place}"


def _format_codes(column: Column, sites: Sequence[str]) -> str:
    values = max((column.values_by_site[site] for site in sites), key=len)
    shown = "/".join(values[:_MAX_SHOWN_CODES])
    if len(values) > _MAX_SHOWN_CODES:
        return f"{shown}/..."
    return shown


def _join(findings: Sequence[str]) -> str:
    text = "; ".join(findings[:_MAX_FINDINGS])
    if len(findings) > _MAX_FINDINGS:
        return f"{text}; and {len(findings) - _MAX_FINDINGS} more"
    return text


def _remedy(*, is_described: bool) -> str:
    if is_described:
        return "in that site's node.toml, publish again, and repeat this with --force"
    return "in that site's node.toml, and repeat this with --force"
