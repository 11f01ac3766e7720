"""``p2pfl-node data publish`` and ``data withdraw``."""

import contextlib
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
from msgspec import UNSET

from appliance.cli.data_list import print_description
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.options import config_argument, config_option
from appliance.cli.shared.undeclared_id import undeclared_id_warning
from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import Config, load
from appliance.consent.privacy_limit import find_budget
from appliance.consent.publications import ColumnChoices, DescriptionDraft, Publication, Publications
from appliance.drafting.descriptions.data_job import PublishJob
from appliance.protocol.settings import Data
from appliance.trainer_jobs.local_site import LocalSite


@click.command(
    cls=Command,
    short_help="Publish a description of a table to the other sites.",
    examples={"Describe all columns but one to the other sites": "p2pfl-node data publish visits --exclude hiv"},
)
@config_option
@click.argument("name")
@click.option("--exclude", multiple=True, metavar="COLUMN", help="Leave out this column. Repeat for several.")
@click.option("--group", multiple=True, metavar="COLUMN", help="A column that identifies a person. Repeat for several.")
@click.option("--has-header", is_flag=True, help="Confirm that the first line holds the column names.")
@click.option("--yes", is_flag=True, help="Publish without asking.")
def publish(
    file: Path, name: str, *, exclude: tuple[str, ...], group: tuple[str, ...], has_header: bool, yes: bool
) -> None:
    """Publish a description of the table NAME: its columns, their types, frequent values and a rounded row count.

    Without --yes, you see the description first. Repeat the command to update it; earlier choices of --exclude and
    --group still apply, until you withdraw the description.
    """
    publications = Publications(file)
    config = load(file)
    publications.require_write_access()
    source = _require_table(config, name)

    earlier = ColumnChoices()
    published_names = []
    if name in publications.names():
        publication = publications.read(name)
        earlier = publication.choices
        published_names = [column.name for column in publication.description.columns]
    choices = ColumnChoices(excluded=_merge(exclude, earlier.excluded), groups=_merge(group, earlier.groups))
    job = PublishJob(
        data=source,
        choices=choices,
        has_budget=find_budget(name, config.data) is not None,
        has_header=has_header,
        today=datetime.now(UTC).date().isoformat(),
        asks=not yes and sys.stdin.isatty(),
    )
    draft = run_job(job, LocalSite(file=file, config=config))
    publications.require_acceptable(name, draft.description)

    if not yes:
        click.echo("The users of all sites will be able to read this:\n")
        print_description(name, draft.description)
        click.echo()
    elif new_names := [column.name for column in draft.description.columns if column.name not in published_names]:
        click.echo(wrap(escape_unprintable(f"All sites can read these column names: {', '.join(new_names)}")))

    if draft.person and not (yes and source.id):
        click.echo(wrap(escape_unprintable(f"The identifier is {draft.person}.")))
    for note in _notes(draft, choices):
        click.echo(wrap(escape_unprintable(note)))
    for warning in draft.warnings:
        click.echo(format_warning(warning), err=True)
    if source.id is UNSET:
        candidates = [draft.person, *draft.candidates] if draft.person else draft.candidates
        click.echo(format_warning(escape_unprintable(undeclared_id_warning(name, candidates))), err=True)
    if not yes:
        _confirm(draft)

    publications.add(name, Publication.of_dataset(name, config.data, draft.description, choices))
    click.echo(wrap(f"Published the description of {name} to all sites."))
    click.echo(f"To see it: p2pfl-node data list {name}{config_argument()}")


@click.command(
    cls=Command,
    short_help="Withdraw the description of a table.",
    examples={"Withdraw this site's description of visits": "p2pfl-node data withdraw visits"},
)
@config_option
@click.argument("name")
def withdraw(file: Path, name: str) -> None:
    """Stop publishing the description of the table NAME, at once and for all sites."""
    load(file)  # a wrong path must not pass for a site without descriptions
    publications = Publications(file)
    publications.require_write_access()
    choices = ColumnChoices()
    if name in publications.names():
        with contextlib.suppress(OperatorError):  # a damaged publication can be withdrawn too
            choices = publications.read(name).choices

    publications.remove(name)
    click.echo(wrap(f"The description of {name} is withdrawn. Copies that its readers have made remain."))
    options = [format_command(["--exclude", column]) for column in choices.excluded]
    options += [format_command(["--group", column]) for column in choices.groups]
    if options:
        click.echo("Its options are forgotten. To keep them, repeat them when you publish again:")
        click.echo(f"  {' '.join(options)}")


def _require_table(config: Config, name: str) -> Data:
    source = config.data.get(name)
    if source is None:
        available = ", ".join(sorted(config.data)) or "none"
        raise OperatorError(f"there is no dataset {name}; this site has {available}")
    if source.source != "table":
        raise OperatorError(f'only tables can be described, and {name} has source = "{source.source}"')
    return source


def _merge(given: tuple[str, ...], earlier: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*given, *earlier)))


def _notes(draft: DescriptionDraft, choices: ColumnChoices) -> Iterator[str]:
    if choices.excluded:
        yield f"Left out by your choice: {', '.join(choices.excluded)}."
    if draft.unusable:
        yield f"Left out for an unusable name or format: {', '.join(draft.unusable)}."

    if draft.description.has_budget:
        yield "The file has a privacy budget, so nothing is derived from its rows."
    elif not draft.description.rows:
        yield "The table is too small for types, values or a row count."

    for key, columns in draft.few_persons.items():
        yield f"Counted by {key}, too few persons have some values of {', '.join(columns)}."
        if key in draft.doubtful and not choices.groups:
            yield f"If {key} identifies nobody, name the column that does with --group COLUMN."
    if ignored := [key for key in draft.doubtful if key not in draft.persons]:
        yield f"Persons are not counted by {', '.join(ignored)}. To count by it too, add it to --group."
    if draft.like_identifiers:
        yield f"Values with four digits in a row, a date or an @ are left out of {', '.join(draft.like_identifiers)}."


def _confirm(draft: DescriptionDraft) -> None:
    if draft.description.rows:
        rule = "Values of few rows are left out."
        if draft.persons:
            rule = f"Values of few persons are left out. Persons are counted by {', '.join(draft.persons)}."
        click.echo(wrap(escape_unprintable(rule)))
    click.echo("To leave out a column, add --exclude COLUMN.")

    if not sys.stdin.isatty():
        raise OperatorError("not confirmed, so nothing was changed; in a script, pass --yes")
    click.confirm("Publish this description?", abort=True)
