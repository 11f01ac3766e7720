"""The last step of ``study new``: shows a draft, writes its files, and names the next commands."""

import os
import shlex
from collections.abc import Mapping
from pathlib import Path

import click

from appliance.cli.shared.options import config_argument, is_given, program_command
from appliance.cli.study.description_lookup import is_forbidden
from appliance.cli.study.site_options import site_warnings
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import Config
from appliance.consent.approvals import APPROVALS_DIR, is_automatic
from appliance.drafting.draft import Draft
from appliance.drafting.earlier_splits import split_warnings
from appliance.drafting.from_bundle import write_copy
from appliance.drafting.weights import find_omitted
from appliance.drafting.weights_copy import install_weights, require_replaceable, write_files_directory
from appliance.jobs.local_site import LocalSite
from appliance.jobs.trainer_links import require_trusted_output
from appliance.protocol.settings import MIN_UPDATES
from appliance.protocol.study import Study
from appliance.readiness.start import StartCheck
from appliance.site.client import SOCKET
from appliance.study_setup.pinned_files import SUFFIX as FILES_SUFFIX
from appliance.study_setup.pinned_files import find_files_directory
from appliance.study_setup.study_file import parse_valid_study
from appliance.task_types.registry import task_type

_MAX_SHOWN_VALUES = 20
_MAX_SHOWN_OMITTED = 12


def review_and_write(
    draft: Draft,
    out: Path,
    site: LocalSite,
    cluster: StartCheck | None,
    *,
    has_images: bool,
    has_other_data: bool,
    is_interactive: bool,
) -> None:
    study = parse_valid_study(draft.text, out)
    _require_no_other_code(draft.code)
    if draft.weights:
        require_replaceable(out.with_suffix(FILES_SUFFIX), draft.weights)

    setup_warnings = _setup_warnings(study, site.config, site.file)
    if is_given("label"):
        setup_warnings += split_warnings(study, out)
    setup_warnings += site_warnings(study, cluster)
    _print_report(draft, study, [*draft.warnings, *setup_warnings])
    origin, remedy = _describe_copied_values(study, has_images=has_images, has_other_data=has_other_data)
    _confirm_copy(out, draft.copied, origin, remedy, is_interactive=is_interactive)

    _write_draft(draft, study, out, is_interactive=is_interactive)
    if draft.weights:
        _write_weights(draft, study, out, site)
    _print_files_advice(draft, study, out)
    _print_next_steps(study, out, site)


def _write_draft(draft: Draft, study: Study, out: Path, *, is_interactive: bool) -> None:
    if draft.bundle is not None:
        task_type(study.task).validate_bundle(draft.bundle)
        if is_interactive and not click.confirm("Put these files into the study?", err=True):
            raise OperatorError("nothing was written; move the files that must stay at this site out of the directory")
        replaces = is_given("force") or out.exists()
        directory = write_copy(draft.bundle, draft.source, out, replaces=replaces)
        click.echo(f"Copied them to {directory}, which study start sends.")

    files = {**draft.code, out: draft.text}
    for path, content in files.items():
        _write(path, content)


def _write_weights(draft: Draft, study: Study, out: Path, site: LocalSite) -> None:
    """Give this site's ``studies.code`` the pinned files if that is possible, and collect them for the other sites."""
    code_dir = site.config.studies.code if site.config else None
    if code_dir is None and not study.task.bundle:
        code_dir = Path()  # the task's module is here too

    installed = None
    if code_dir is not None:
        try:
            install_weights(draft.weights, code_dir)
        except OperatorError as error:
            text = f"this site can't train until {code_dir} has the pinned files: {error}."
            click.echo(format_warning(escape_unprintable(text)), err=True)
        else:
            installed = code_dir
            click.echo(f"This site has the pinned files in {code_dir.resolve()}.")
    write_files_directory(out.with_suffix(FILES_SUFFIX), draft.weights, installed)


def _print_files_advice(draft: Draft, study: Study, out: Path) -> None:
    """Say where the other sites must put the files that the study's code loads."""
    directory = find_files_directory(study, out.parent)
    if draft.weights:
        directory = out.with_suffix(FILES_SUFFIX)
    if directory is None:
        return

    click.echo("Each other site needs the pinned files in the directory studies.code:")
    click.echo(f"  cp -RL {shlex.quote(directory.name)}/* DIRECTORY  # or scp -r, or rsync -rL")


def _setup_warnings(study: Study, config: Config | None, file: Path) -> list[str]:
    """Return what keeps this node from starting the study, or from keeping its update private."""
    task = study.task
    is_plugin = ":" in task.name and not task.bundle
    if config is None:
        assumption = f"{MIN_UPDATES} or more sites with the dataset {task.data}"
        if is_plugin:
            assumption += ", and this directory as studies.code (init --task-folder .)"
        return [f"without --config, the study assumes {assumption}."]

    warnings = []
    if study.includes(config.node) and task.data not in config.data and not task_type(task).is_started_by_site:
        warnings.append(f"{file} has no dataset {task.data}: add [data.{task.data}] with its source and path.")
    limit = config.data[task.data].epsilon if task.data in config.data else None
    if limit is not None and (study.privacy.epsilon or 0) > limit:
        warnings.append(f"{file} allows epsilon {limit:g} for all studies of {task.data}, so this site can't finish.")
    if is_plugin and config.studies.code is None:
        warnings.append(
            f'to find the code, each node.toml needs code = "{Path.cwd()}" under [studies], and a restart. '
            "init --task-folder sets it."
        )

    if task.bundle and task.files and config.studies.code is None:
        warnings.append(
            f'to find the pinned files, {file} needs code = "DIRECTORY" under [studies], and a restart. '
            "Copy them into that directory."
        )

    if study.privacy.exchange != "sum":
        warnings.append(
            f'the leader reads each update: secure aggregation needs {MIN_UPDATES} sites, and exchange = "sum".'
        )
    elif not study.kind.has_model and study.privacy.trusted_sites:
        warnings.append(f"with fewer than {MIN_UPDATES} sites, the totals reveal each site's own sums.")
    return warnings


def _require_no_other_code(code: Mapping[Path, str]) -> None:
    """Raise OperatorError if a template's code would overwrite a file with other content."""
    for path, text in code.items():
        if os.path.lexists(path) and not _has_content(path, text):
            raise OperatorError(f"{path} exists; choose another name, or keep this code with --from or --task")


def _has_content(path: Path, text: str) -> bool:
    is_readable = os.access(path, os.R_OK) and path.is_file()
    return is_readable and path.read_bytes() == text.encode()


def _wrap(heading: str, text: str) -> str:
    prefix = f"{escape_unprintable(heading):11} "
    return wrap(escape_unprintable(text), prefix, indent=12)


def _describe_omitted(omitted: list[str]) -> str:
    shown = ", ".join(omitted[:_MAX_SHOWN_OMITTED])
    num_hidden = len(omitted) - _MAX_SHOWN_OMITTED
    if num_hidden > 0:
        shown += f" and {num_hidden} more"
    return f"{shown}; to send a text file, add --include PATH; to pin pretrained weights, add --weights PATH"


def _print_report(draft: Draft, study: Study, warnings: list[str]) -> None:
    for heading, text in draft.report:
        click.echo(_wrap(heading, text))
    if omitted := find_omitted(draft.omitted, study.task.files):
        click.echo(_wrap("omitted", _describe_omitted(omitted)))
    for warning in warnings:
        click.echo(format_warning(escape_unprintable(warning)), err=True)


def _describe_copied_values(study: Study, *, has_images: bool, has_other_data: bool) -> tuple[str, str]:
    """Return where the copied values come from, and how to copy none."""
    if has_images:
        return "the directories above", "name the classes with --class"

    origin = "the tables above" if has_other_data else "this site's table"
    if study.kind.has_model:
        return origin, "use --hash-categories and --class"
    return origin, "choose other columns with --term"


def _confirm_copy(
    out: Path, copied: Mapping[str, list[str]], origin: str, remedy: str, *, is_interactive: bool
) -> None:
    if not copied:
        return

    text = f"{out} will contain these values from {origin}. All members can read them once the study starts."
    click.echo(format_warning(text), err=True)
    for column, values in copied.items():
        shown = ", ".join(values[:_MAX_SHOWN_VALUES])
        more = len(values) - _MAX_SHOWN_VALUES
        if more > 0:
            shown += f" and {more} more"
        click.echo(_wrap(f"  {column}:", shown), err=True)

    if is_interactive and not click.confirm("Copy them?", err=True):
        raise OperatorError(f"nothing was written; to copy no values, {remedy}")


def _write(path: Path, text: str) -> None:
    require_trusted_output(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    except OSError as error:
        raise OperatorError(f"{path}: can't be written ({error.strerror})") from None


def _can_approve(study: Study, site: LocalSite) -> bool:
    """Return whether the user can give the approval that ``study start`` includes."""
    if site.config is None or is_automatic(study, site.config.studies):
        return True

    approvals = site.file.parent / APPROVALS_DIR
    if os.path.exists(approvals):
        return os.access(approvals, os.W_OK)
    return os.access(approvals.parent, os.W_OK)


def _print_next_steps(study: Study, out: Path, site: LocalSite) -> None:
    config = site.config
    program = program_command()
    option = config_argument()
    click.echo(f"Wrote {out}. Review it, and then:")
    can_read_data = config is None or not is_forbidden(config, study.task.data)
    if can_read_data:
        click.echo(f"  {program} check {out}{option}")

    if task_type(study.task).is_started_by_site:
        if config:
            socket = shlex.quote(os.path.relpath(config.state / SOCKET))
        else:
            socket = "STATE/site/site.sock"
        script_name = study.task.options.get("script", "SCRIPT")
        script = shlex.quote(str(script_name))
        click.echo(f"  {program} run --no-trainer{option} &  # at each site")
        click.echo(f"  P2PFL_SITE={socket} python {escape_unprintable(script)} {study.name} &  # at each site")

    if can_read_data and _can_approve(study, site):
        click.echo(f"  {program} study start {out} --wait{option}")
    else:
        click.echo(f"  {program} study propose {out}{option}")
    if not study.kind.has_model:
        click.echo(f"  {program} study result {study.name}{option}")
