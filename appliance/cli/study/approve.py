"""``p2pfl-node study approve`` and ``study refuse``: a site's decision on a study."""

from pathlib import Path

import click

from appliance.cli.shared import disclosure
from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.options import config_option, is_given
from appliance.cli.shared.rendering import console
from appliance.cli.study.show import analysis_rows, render_rows
from appliance.common.invisible_characters import escape_invisible
from appliance.config.config import load
from appliance.sdk import approval
from appliance.sdk.client import NodeApi


@click.command()
@config_option
@click.argument("name")
@click.option("--digest", default="", help="Approve only if the study has this digest, as printed by study show.")
def approve(file: Path, name: str, digest: str) -> None:
    """Allow a study to use this site's data. Review it first: p2pfl-node study show NAME.

    Without --digest, it fails if the study has changed since this site last viewed it with study show or study code.
    """
    if not digest and is_given("digest"):
        click.echo(format_warning("--digest is empty, so the study is approved without comparing it."), err=True)
    if warning := approval.short_prefix_warning(digest):
        click.echo(format_warning(warning), err=True)

    approval.approve(file, name, digest)

    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name)
    # An operator who gives --digest has run study show, and so has already seen what an analysis reveals.
    is_analysis = not details.study.kind.has_model
    if is_analysis and not digest:
        rows = analysis_rows(details, config.node, api.studies())
        console().print(render_rows(rows))
    click.echo(escape_invisible(f"this site approved {name}; it {details.view.text}"))
    if details.view.state == "finished":
        text = "an approval of a finished study is stored at this site, but gives it no control of the study."
        click.echo(format_warning(text), err=True)


@click.command(short_help="Deny a study access to this site's data.")
@config_option
@click.argument("name")
def refuse(file: Path, name: str) -> None:
    """Deny a study access to this site's data, revoking any earlier approval, also of deleted studies with its name."""
    config = load(file)
    api = NodeApi(config.state)
    disclosure.warn_of_second_sum(api, config.node, name)

    refusal = approval.refuse(file, name)
    if refusal.warning:
        click.echo(format_warning(refusal.warning), err=True)
    if refusal.study is None:
        click.echo(f"this site has revoked its approval of the deleted study {name}")
        return

    if refusal.study.kind.has_model:
        kept = "updates already sent remain in the models"
    else:
        kept = "the members keep any totals so far"
    click.echo(f"this site does not participate in {name}; {kept}")
