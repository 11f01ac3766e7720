"""``p2pfl-node study traceback``: reads this site's traceback, releases it, or reads one that a site has released."""

from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.options import config_argument, config_option
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, compute_digest
from appliance.common.text_sanitizing import escape_lines
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import Config, load
from appliance.protocol.failure_reports import PRIVATE_REFUSAL, FailedRevision, ReleasedTraceback
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails
from appliance.trainer_jobs.local_site import LocalSite

_ID_DIGITS = 16
_REMINDER = "A traceback can quote this site's rows, and its paths."


@click.command(
    "traceback",
    cls=Command,
    short_help="Read a failure's traceback, or release it to the author.",
    examples={
        "Read why the study's code has failed at this site": "sudo p2pfl-node study traceback scans",
        "Read the traceback that the site bank has released": "p2pfl-node study traceback scans --site bank",
    },
)
@config_option
@click.argument("name")
@click.option("--site", metavar="SITE", help="Read the traceback that this site has released.")
@click.option("--release", "shown_id", metavar="ID", help="Send the traceback that you have read, by its printed ID.")
@click.option("--yes", is_flag=True, help="Confirm the action without prompting.")
def traceback_command(file: Path, name: str, site: str | None, shown_id: str | None, *, yes: bool) -> None:
    """Print the latest traceback of a study's code at this site. On an installed node, this needs root.

    A traceback can quote rows, so it stays here until you release it. --release sends exactly the text that you have
    read, to the site that started the study and to the proposer of the failed revision. They read it with --site,
    until the study is deleted. A private study's traceback can't be released.
    """
    if site is not None and shown_id is not None:
        raise click.UsageError("--release sends this site's own traceback, so it takes no --site")

    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name)
    if site is not None:
        released = api.traceback(name, site)
        _print_traceback(released, site)
    elif shown_id is not None:
        _release(api, LocalSite(file=file, config=config), config, details, shown_id, is_confirmed=yes)
    else:
        _show_own(LocalSite(file=file, config=config), config, details)


def _show_own(site: LocalSite, config: Config, details: StudyDetails) -> None:
    name = details.study.name
    traceback = _read_own(site, config, details, is_shown=False)
    if traceback is None:
        raise OperatorError(f"this site has no traceback of {name}", remedy=_explain_absence(details, config.node))

    _print_traceback(traceback, config.node)
    if details.study.privacy.epsilon is not None:
        click.echo("\n" + wrap(f"Do not share it. {name} is a private study: {PRIVATE_REFUSAL}."), err=True)
        return

    if others := _other_recipients(traceback, config.node):
        sudo = "sudo " if site.is_installed else ""
        click.echo("\n" + wrap(f"{_REMINDER} To send exactly this text to {format_names(others)}:"), err=True)
        command = f"{sudo}p2pfl-node study traceback {name} --release {_text_id(traceback)}{config_argument()}"
        click.echo(f"  {command}", err=True)


def _explain_absence(details: StudyDetails, node: NodeName) -> str:
    if details.study.task.code_digest is None:
        return "it has no code of its own, so see p2pfl-node status"
    if others := [site for site in details.view.failures if site != node]:
        return f"to read one that another site has released, add --site {others[0]}"
    return "see p2pfl-node status"


def _release(
    api: NodeApi, site: LocalSite, config: Config, details: StudyDetails, shown_id: str, *, is_confirmed: bool
) -> None:
    name = details.study.name
    if details.study.privacy.epsilon is not None:
        raise OperatorError(f"{name} is a private study: {PRIVATE_REFUSAL}")

    traceback = _read_own(site, config, details, is_shown=True)
    if traceback is None or _text_id(traceback) != shown_id:
        raise OperatorError(
            "--release: that is not the ID of the traceback that was last read here, so nothing was sent",
            remedy=f"read it again: p2pfl-node study traceback {name}{config_argument()}",
        )

    recipients = format_names(_other_recipients(traceback, config.node) or [config.node])
    reminder = f"{_REMINDER} This sends the text that you have read to {recipients}, and can't be undone."
    click.echo(format_warning(reminder), err=True)
    if not is_confirmed:
        click.confirm("Release it?", abort=True, err=True)

    api.release_traceback(details, traceback)
    click.echo(wrap(f"released; once it has arrived, {recipients} can read it:"))
    click.echo(f"  p2pfl-node study traceback {name} --site {config.node}")


def _read_own(site: LocalSite, config: Config, details: StudyDetails, *, is_shown: bool) -> ReleasedTraceback | None:
    """Return this site's traceback as it would be released; None if there is none."""
    from appliance.trainer.loading.stored_traceback import printable_traceback  # noqa: PLC0415
    from appliance.trainer_jobs.traceback_job import TracebackJob  # noqa: PLC0415 - imports the trainer (slow)

    revisions = _find_revisions(details, config.node)
    job = TracebackJob(
        config=config, study=details.study.name, revisions=tuple(revisions), started_at=details.at, is_shown=is_shown
    )
    stored = run_job(job, site)
    if stored is None or stored.study not in revisions:
        return None

    revision = revisions[stored.study]
    recipients = tuple(sorted({details.by, revision.by}))
    text = printable_traceback(stored.text)  # the study's code may have written the file
    return ReleasedTraceback(revision=revision, at=stored.at, recipients=recipients, text=text)


def _find_revisions(details: StudyDetails, node: NodeName) -> dict[Digest, FailedRevision]:
    """Return the revisions that may have failed at this site, by digest."""
    revisions = {}
    for each in details.revisions:
        if not each.is_withdrawal:
            revisions[each.digest] = FailedRevision(number=each.number, digest=each.digest, by=each.by)

    failure = details.view.failures.get(node)
    if failure is not None:  # a withdrawal may have removed its revision from the study
        revision = FailedRevision(number=failure.revision, digest=failure.digest, by=failure.proposed_by)
        revisions[failure.digest] = revision
    return revisions


def _other_recipients(traceback: ReleasedTraceback, node: NodeName) -> list[NodeName]:
    return [site for site in traceback.recipients if site != node]


def _text_id(traceback: ReleasedTraceback) -> str:
    """Return an ID of the text and its recipients. A retry that fails in the same way has the same ID."""
    content = msgspec.json.encode([traceback.text, traceback.recipients])
    return compute_digest(content).removeprefix("sha256:")[:_ID_DIGITS]


def _print_traceback(traceback: ReleasedTraceback, site: NodeName) -> None:
    time = datetime.fromtimestamp(traceback.at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    click.echo(wrap(f"At {site}, revision {traceback.revision.number} failed on {time}:") + "\n", err=True)
    click.echo(escape_lines(traceback.text))
