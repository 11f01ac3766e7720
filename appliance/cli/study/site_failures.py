"""Prints the sites' last failures in a study, and warns of named sites that have never trained."""

import click

from appliance.cli.shared.options import config_argument
from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning, wrap
from appliance.sdk.views.studies import StudyView


def print_failures(view: StudyView, node: NodeName, *, err: bool = False) -> None:
    """Print each failure, and the commands that lead to its traceback. ``node`` is this site."""
    sites_by_text: dict[str, list[NodeName]] = {}
    for site, failure in view.failures.items():
        sites_by_text.setdefault(failure.text, []).append(site)

    for text, sites in sites_by_text.items():
        line = f"last failure at {format_names(sites)}: {text}"
        click.echo(wrap(escape_unprintable(line), indent=2), err=err)
        for hint in _traceback_hints(view, sites, node):
            click.echo(f"  {hint}", err=err)


def _traceback_hints(view: StudyView, sites: list[NodeName], node: NodeName) -> list[str]:
    """Return the commands for one of the sites that have the same failure, preferably one that needs nobody's help."""
    command = f"p2pfl-node study traceback {view.name}"
    if not view.failures[sites[0]].can_release:
        return []
    if node in sites:
        return [f"to read its traceback: {command}{config_argument()}"]

    for site in sites:
        if view.failures[site].has_traceback:
            return [f"to read its traceback: {command} --site {site}{config_argument()}"]
    return [
        f"on {sites[0]}, to release its traceback: {command}",
        f"then the author reads it: {command} --site {sites[0]}",
    ]


def warn_of_never_trained(view: StudyView) -> None:
    if view.never_trained_warning:
        click.secho(format_warning(view.never_trained_warning), err=True, bold=True)
