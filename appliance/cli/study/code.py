"""``p2pfl-node study code``, and the code's part of ``study show``. Neither runs any of it."""

import difflib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click
from msgspec.structs import replace

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import FILE, config_argument, config_option
from appliance.cli.study.hidden_text import hidden_text_warnings
from appliance.common.errors import OperatorError
from appliance.common.ids import short_digest
from appliance.common.invisible_characters import escape_invisible
from appliance.common.wrapping import format_warning
from appliance.config.config import Config, load
from appliance.consent.approvals import Approvals
from appliance.consent.privacy_limit import find_budget
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.sdk.amendments import find_decision_subject, find_previous
from appliance.sdk.approval import has_changed, record_review
from appliance.sdk.client import NodeApi
from appliance.sdk.views.review import Topic
from appliance.sdk.views.studies import StudyDetails
from appliance.study_setup.bundle_files import write_bundle
from appliance.study_setup.study_file import render_study
from appliance.task_types.registry import task_type

_MAX_LISTED_FILES = 40
_DIFF_HEADER_LINES = 2
_SETTINGS_PATH = "/ the study's settings"
"""Stands for the settings in a comparison. No path of a bundle begins with a slash."""


@click.command(
    cls=Command,
    name="code",
    short_help="Print, write or compare the code that a study carries.",
    examples={
        "See what has changed since a study that you have reviewed": "p2pfl-node study code letters-2 --diff letters"
    },
)
@config_option
@click.argument("name")
@click.option("--out", metavar="DIR", type=FILE, help="Write the files into this new or empty directory.")
@click.option("--diff", "other", metavar="STUDY", help="Print what has changed since this study, with the settings.")
@click.option(
    "--revision",
    type=click.IntRange(min=1),
    metavar="N",
    help="Take the code of this revision.  [default: that of a pending amendment, or else the present one]",
)
def code(file: Path, name: str, out: Path | None, other: str | None, revision: int | None) -> None:
    """Print the files of a study's bundle, with invisible characters escaped. None of the code runs."""
    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name, archived=True)
    details = find_decision_subject(details, config.node) if revision is None else _select_revision(details, revision)
    study = details.study
    if not study.task.bundle:
        # Seeing that a study has no code counts as viewing it. This shows none of its settings, so it must not replace
        # the record of an earlier study that this site has viewed under the same name.
        if not has_changed(api, details):
            if warning := record_review(api, name, details):
                click.echo(format_warning(warning), err=True)
        raise OperatorError(f"the study {name} carries no code", remedy=f"see p2pfl-node study show {name}")

    bundle = api.bundle(study.task.bundle)
    earlier = None if other is None else _comparison_base(api, other, details)

    lines = []
    if out is not None:
        write_bundle(bundle, out)
        lines.append(f"{out}: {len(bundle.files)} files, and their digests in SHA256SUMS")
    if earlier is not None:
        earlier_files = api.bundle(earlier.task.bundle).files if earlier.task.bundle else {}
        lines += _diff(old={_SETTINGS_PATH: render_study(earlier)}, new={_SETTINGS_PATH: render_study(study)})
        lines += _diff(old=dict(earlier_files), new=dict(bundle.files))
    elif out is None:
        lines += _listing(bundle)

    review_warning = record_review(api, name, details)  # before the output, which a pager may close
    click.echo("\n".join(lines))
    click.echo(f"the study's digest: {short_digest(study.digest)}")

    warnings = list(hidden_text_warnings(bundle))
    if review_warning:
        warnings.append(review_warning)
    for warning in warnings:
        click.echo(format_warning(warning), err=True)


def _select_revision(details: StudyDetails, number: int) -> StudyDetails:
    """Return a study's details with the settings of one revision. Raises OperatorError."""
    studies = [revision.study for revision in details.revisions] or [details.study]
    if details.amended is not None:
        studies.append(details.amended)
    if number > len(studies):
        raise OperatorError(f"--revision: the latest revision of {details.view.name} is {len(studies)}")
    return replace(details, study=studies[number - 1])


def review_changed_code(api: NodeApi, details: StudyDetails, approvals: Approvals) -> Iterator[str]:
    """Yield the lines in which a pending amendment's code differs from the present one, and then an empty line."""
    previous = find_previous(details) if details.is_amendment else None
    if previous is None or not previous.task.bundle or not details.study.task.bundle:
        return

    if previous.task.bundle != details.study.task.bundle:
        try:
            old = api.bundle(previous.task.bundle)
            new = api.bundle(details.study.task.bundle)
        except OperatorError as error:
            yield format_warning(f"the changes of the code can't be shown: {error}")
        else:
            yield from _diff(old=dict(old.files), new=dict(new.files))
        yield ""
    if not approvals.covers_study(previous):
        yield format_warning("this site has not approved the code so far, so read all of it with study code.")
        yield ""


def _comparison_base(api: NodeApi, name: str, compared: StudyDetails) -> Study:
    """Return the study that ``--diff`` names. Raises OperatorError if this site has viewed another in its place."""
    base = api.study(name, archived=True)
    review = api.reviews().get(base.study.name)
    if review is not None and review.digest == base.study.digest:
        return base.study

    remedy = f"Read all of the code: p2pfl-node study code {compared.view.name}{config_argument()}"
    # Viewing a study replaces the review of an archived one with its name.
    if review is not None and review.digest != compared.study.digest:
        raise OperatorError(f"the study {name} is not the one that this site last viewed under that name. {remedy}")

    warning = f"this site has no record of viewing {name}, and the comparison omits what both studies share. {remedy}"
    click.echo(format_warning(warning), err=True)
    return base.study


def _lines(text: str) -> list[str]:
    """Return a file's lines as Python reads them. ``str.splitlines`` would also split at other characters."""
    return [line.decode().expandtabs() for line in text.encode().splitlines()]


def _listing(bundle: Bundle) -> Iterator[str]:
    for path in bundle.paths:
        yield f"==> {escape_invisible(path)}"
        for number, line in enumerate(_lines(bundle.files[path]), start=1):
            yield f"{number:5}  {escape_invisible(line)}".rstrip()
        yield ""


def _diff(old: dict[str, str], new: dict[str, str]) -> Iterator[str]:
    """Yield the lines of a unified diff between two sets of texts by path, with invisible characters escaped."""
    changed_paths = [path for path in old | new if old.get(path) != new.get(path)]
    for path in sorted(changed_paths):
        change = "changed"
        if path not in old:
            change = "added"
        elif path not in new:
            change = "removed"
        yield f"==> {escape_invisible(path)}: {change}"

        # Compare first: once escaped, a character equals its escape sequence.
        old_lines = _lines(old.get(path, ""))
        new_lines = _lines(new.get(path, ""))
        diff_lines = list(difflib.unified_diff(old_lines, new_lines, lineterm=""))
        hunks = diff_lines[_DIFF_HEADER_LINES:]
        yield from map(escape_invisible, hunks)
        if change == "changed" and not hunks:
            yield "only in line endings or tabs"


class CodeReview(NamedTuple):
    """The part of ``study show`` that needs a study's bundle, or the site's configuration.

    Attributes:
        files: the paths in the bundle.
        risks: the other datasets that the code can use, and warnings of hidden text.
        bundle: the study's bundle; None if the study has none, or after an error.
        error: why the bundle is unavailable or invalid; otherwise empty.
    """

    files: list[str]
    risks: list[Topic]
    bundle: Bundle | None = None
    error: str = ""
    has_hidden_text: bool = False


def review_code(study: Study, config: Config) -> CodeReview:
    task = study.task
    if task.is_built_in:
        return CodeReview(files=[], risks=[])

    others = [_describe_dataset(name, config) for name in config.data if name != task.data]
    risks = [Topic("other datasets", others)]
    if not task.bundle:
        return CodeReview(files=[], risks=risks)

    try:
        bundle = NodeApi(config.state).bundle(task.bundle)
        task_type(task).validate_bundle(bundle)
    except OperatorError as error:
        return CodeReview(files=[], risks=risks, error=str(error))

    paths = list(bundle.paths[:_MAX_LISTED_FILES])
    unlisted = len(bundle.paths) - len(paths)
    if unlisted:
        paths.append(f"and {unlisted} more files")

    warnings = list(hidden_text_warnings(bundle))
    risks.append(Topic("warning", warnings))
    return CodeReview(files=paths, risks=risks, bundle=bundle, has_hidden_text=bool(warnings))


def _describe_dataset(name: str, config: Config) -> str:
    data = config.data[name]
    location = data.path or data.source
    budget = find_budget(name, config.data)
    if budget is None:
        return f"{name} (no privacy budget): {location}"
    return f"{name} (privacy budget: epsilon {budget.epsilon:g}): {location}"
