"""``p2pfl-node data list``: the sites' descriptions of their tables, side by side."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace
from rich.text import Text

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_argument, config_option
from appliance.cli.shared.rendering import console, table
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.small_counts import MIN_DESCRIBED_ROWS
from appliance.common.wrapping import wrap
from appliance.config.config import load
from appliance.protocol.data_descriptions import DataDescription, DescribedColumn
from appliance.sdk.client import NodeApi
from appliance.sdk.views.datasets import DescriptionState, SiteDatasets

_STATE_TEXTS: dict[DescriptionState, str] = {
    "known": "Nothing published",
    "unreachable": "Unknown, because the site is unreachable",
    "invalid": "Unknown, because the answer is invalid (run p2pfl-node data list there)",
}
_MAX_NAMED_SITES = 2


@click.command(
    "list",
    cls=Command,
    short_help="Show the descriptions that the sites have published.",
    examples={"Compare the columns of visits across the sites": "p2pfl-node data list visits"},
)
@config_option
@click.argument("name", required=False)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def list_datasets(file: Path, name: str | None, *, as_json: bool) -> None:
    """List the tables that the sites have described. With NAME, compare that table's columns across the sites."""
    sites = NodeApi(load(file).state).datasets()
    names = sorted({dataset for site in sites for dataset in site.datasets})
    if name is not None:
        sites = [_select(site, name) for site in sites]
    if as_json:
        click.echo(msgspec.json.format(msgspec.json.encode(sites)))
        return

    notes = list(_notes(sites, name))
    if name in names:
        descriptions = {site.site: site.datasets[name] for site in sites if site.datasets}
        _print_comparison(descriptions)
        sizes = [f"{site} {_format_rows(description)}" for site, description in descriptions.items()]
        notes.insert(0, f"Rows: {', '.join(sizes)}.")
    elif any(site.datasets for site in sites):
        _print_sizes(sites, names)
        click.echo()
    for note in notes:
        click.echo(wrap(note, indent=2))

    if name is not None:
        if name not in names:
            raise OperatorError(f"no description of {name} is known", remedy="see p2pfl-node data list")
    elif names:
        click.echo(f"To compare the columns: p2pfl-node data list NAME{config_argument()}")
    else:
        click.echo(f"To describe a table of this site: p2pfl-node data publish NAME{config_argument()}")


def print_description(name: str, description: DataDescription) -> None:
    """Print every field of one description."""
    click.echo(f"{name}, as of {description.published}; rows: {_format_rows(description)}")
    columns = table("column", "type", "frequent values")
    for column in description.columns:
        columns.add_row(Text(column.name), Text(_format_type(column)), Text(_format_values(column)))
    console().print(columns)


def _select(site: SiteDatasets, name: str) -> SiteDatasets:
    datasets = {key: description for key, description in site.datasets.items() if key == name}
    withheld = {key: reason for key, reason in site.withheld.items() if key == name}
    return replace(site, datasets=datasets, withheld=withheld)


def _print_sizes(sites: Sequence[SiteDatasets], names: Sequence[str]) -> None:
    sizes = table("dataset", "site", "rows", "columns", "published", right=("rows", "columns"))
    for name in names:
        for site in sites:
            description = site.datasets.get(name)
            if description is not None:
                columns = str(len(description.columns))
                sizes.add_row(name, site.site, _format_rows(description), columns, description.published)
    console().print(sizes)


def _print_comparison(descriptions: Mapping[NodeName, DataDescription]) -> None:
    """Print one line for all sites that agree on a column, so that the width does not grow with the sites."""
    by_name = defaultdict[str, dict[NodeName, DescribedColumn]](dict)
    for site, description in descriptions.items():
        for column in description.columns:
            # Studies ignore the case of names, and drafts use the first of two equal names.
            by_name[column.name.casefold()].setdefault(site, column)

    comparison = table("column", "type", "frequent values", "sites")
    for columns in by_name.values():
        sites_by_cells = defaultdict[tuple[str, str], list[NodeName]](list)
        for site in descriptions:
            cells = ("not listed", "")
            if site in columns:
                cells = (_format_type(columns[site]), _format_values(columns[site]))
            sites_by_cells[cells].append(site)

        heading = next(iter(columns.values())).name
        for cells, sites in sorted(sites_by_cells.items(), key=lambda item: -len(item[1])):
            texts = (heading, *cells, _format_sites(sites, len(descriptions)))
            comparison.add_row(*map(Text, texts))
            heading = ""
    console().print(comparison)


def _format_sites(sites: Collection[NodeName], total: int) -> str:
    if len(sites) == total > 1:
        return f"all {total}"
    if len(sites) > max(_MAX_NAMED_SITES, total / 2):  # the column's other lines name all other sites
        return f"{len(sites)} of {total}"
    return ", ".join(sites)


def _format_rows(description: DataDescription) -> str:
    if description.rows is None:
        return "privacy budget"
    if not description.rows:
        return f"under {MIN_DESCRIBED_ROWS}"
    return f"{description.rows:,}+"


def _format_type(column: DescribedColumn) -> str:
    details = list(column.units)
    if column.is_group:
        details.append("group")
    if details:
        return f"{column.type} ({', '.join(details)})"
    return column.type


def _format_values(column: DescribedColumn) -> str:
    values = [f'"{value}"' if "," in value else value for value in column.values]
    if column.has_other_values:
        values.append("...")
    return ", ".join(values)


def _notes(sites: Sequence[SiteDatasets], name: str | None) -> Iterator[str]:
    texts = dict(_STATE_TEXTS)
    if name is not None:
        texts["known"] += f" on {name}"

    for state, text in texts.items():
        silent = [site.site for site in sites if site.state == state and not site.datasets]
        if silent:
            yield f"{text}: {', '.join(silent)}."

    for site in sites:
        for dataset, reason in site.withheld.items():
            yield f"This site withholds its description of {dataset}: {reason}. Publish it again, or withdraw it."
