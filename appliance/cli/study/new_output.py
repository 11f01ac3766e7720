"""The last step of ``study new``: shows a draft, writes its files, and names the next commands."""

import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

import click

from appliance.cli.shared.options import config_argument, is_given, program_command
from appliance.cli.study.description_lookup import is_forbidden
from appliance.cli.study.site_options import report_sites, site_warnings
from appliance.common.errors import OperatorError
from appliance.common.ids import short_digest
from appliance.common.shell import format_command
from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import WIDTH, format_warning, wrap
from appliance.config.config import Config
from appliance.consent.approvals import APPROVALS_DIR, is_automatic
from appliance.drafting.draft import Draft
from appliance.drafting.earlier_splits import report_other_split
from appliance.drafting.from_bundle import write_copy
from appliance.drafting.weights import find_omitted
from appliance.drafting.weights_copy import install_weights, require_replaceable, write_files_directory
from appliance.protocol.settings import MIN_UPDATES
from appliance.protocol.study import Study
from appliance.readiness.start import StartCheck
from appliance.site.client import SOCKET
from appliance.study_setup.pinned_files import SUFFIX as FILES_SUFFIX
from appliance.study_setup.pinned_files import find_files_directory
from appliance.study_setup.study_file import parse_valid_study
from appliance.task_types.registry import task_type
from appliance.task_types.script import Script
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.trainer_links import require_trusted_output

_MAX_SHOWN_VALUES = 20
_MAX_SHOWN_OMITTED = 12
_MAX_SHOWN_IN_DIRECTORY = 3
_INITIAL_MODEL_NOTE = (
    "all members get the initial weights of the site that starts the study{exception}, so "
    "they must not come from its data or from a private checkpoint"
)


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

    origin, remedy = _describe_copied_values(study, has_images=has_images, has_other_data=has_other_data)
    _print_summary(draft, study, out, cluster)
    _print_copied_values(draft.copied, origin, is_interactive=is_interactive)

    warnings = [*draft.warnings, *_setup_warnings(study, site.config, site.file), *site_warnings(study, cluster)]
    for warning in warnings:
        click.echo(format_warning(escape_unprintable(warning)), err=True)
    if draft.copied and is_interactive and not click.confirm(f"Copy the values into {out}?", err=True):
        raise OperatorError(f"nothing was written; to copy no values, {remedy}")

    _write_draft(draft, study, out, is_interactive=is_interactive)
    lacks_files = False
    if draft.weights:
        lacks_files = not _write_weights(draft, study, out, site)
    _print_site_advice(draft, study, out, site)

    preparation = None
    if draft.lacks_packages or lacks_files:
        preparation = _prepare_command(draft, study, out, format_command([out]))
    _print_next_steps(study, out, site, preparation)


def _write_draft(draft: Draft, study: Study, out: Path, *, is_interactive: bool) -> None:
    if draft.bundle is not None:
        task_type(study.task).validate_bundle(draft.bundle)
        if is_interactive and not click.confirm("Put these files into the study?", err=True):
            raise OperatorError(
                "nothing was written", remedy="move the files that must stay at this site out of the directory"
            )
        replaces = is_given("force") or out.exists()
        directory = write_copy(draft.bundle, draft.source, out, replaces=replaces, excluded=draft.excluded)
        click.echo(f"Copied the bundle to {directory}, which study start sends.")

    files = {**draft.code, out: draft.text}
    for path, content in files.items():
        _write(path, content)


def _write_weights(draft: Draft, study: Study, out: Path, site: LocalSite) -> bool:
    """Collect the pinned files for the other sites. Return whether this site's ``studies.code`` has got them too."""
    code_dir = site.config.studies.code if site.config else None
    if code_dir is None and not study.task.bundle:
        code_dir = Path()  # the task's module is here too

    installed = None
    if code_dir is not None:
        try:
            install_weights(draft.weights, code_dir)
        except OperatorError as error:
            if not study.task.bundle:  # otherwise study prepare installs them
                text = f"this site can't train until {code_dir} has the pinned files: {error}."
                click.echo(format_warning(escape_unprintable(text)), err=True)
        else:
            installed = code_dir
            click.echo(f"This site has the pinned files in {code_dir.resolve()}.")
    write_files_directory(out.with_suffix(FILES_SUFFIX), draft.weights, installed)
    return installed is not None


def _files_directory(draft: Draft, study: Study, out: Path) -> str:
    """Return the directory with the files that the study's code loads, quoted for a shell; empty if it has none."""
    directory = find_files_directory(study, out.parent)
    if draft.weights:
        directory = out.with_suffix(FILES_SUFFIX)
    return "" if directory is None else format_command([directory.name])


def _prepare_command(draft: Draft, study: Study, out: Path, target: str) -> str | None:
    """Return the arguments that install a bundle's packages and pinned files; None if it needs neither."""
    directory = _files_directory(draft, study, out)
    has_packages = bool(study.task.requirements or study.task.packages)
    if not study.task.bundle or not (directory or has_packages):
        return None
    if directory:
        return f"study prepare {target} --weights {directory}"
    return f"study prepare {target}"


def _print_site_advice(draft: Draft, study: Study, out: Path, site: LocalSite) -> None:
    """Say how the sites get the packages and the files that the study's code loads."""
    directory = _files_directory(draft, study, out)
    preparation = _prepare_command(draft, study, out, study.name)
    if _is_analyst(site):
        if directory:
            click.echo(wrap(f"Give {directory} to each site's administrator, who installs the pinned files."))
        if draft.lacks_packages:
            click.echo("This site lacks some of the packages. Its administrator can install them.")
    elif preparation:
        click.echo("Each site that lacks the study's packages or pinned files installs them with:")
        click.echo(f"  p2pfl-node {preparation}")
    elif directory:
        click.echo("Each other site needs the pinned files in the directory studies.code:")
        click.echo(f"  cp -RL {directory}/* DIRECTORY  # or scp -r, or rsync -rL")


def _setup_warnings(study: Study, config: Config | None, file: Path) -> list[str]:
    """Return what keeps this node from starting the study."""
    if config is None:
        return []

    task = study.task
    warnings = []
    if study.includes(config.node) and task.data not in config.data and not task_type(task).is_started_by_site:
        warnings.append(f"{file} has no dataset {task.data}: add [data.{task.data}] with its source and path.")
    limit = config.data[task.data].epsilon if task.data in config.data else None
    if limit is not None and (study.privacy.epsilon or 0) > limit:
        warnings.append(
            f"{file} allows epsilon {limit:g} for all studies of {task.data}, so this site can't finish. "
            "Choose a smaller epsilon."
        )
    if limit is not None and study.privacy.epsilon is None and task.bundle and isinstance(task_type(task), Script):
        warnings.append(
            f"{file} gives {task.data} a privacy budget, so this site can't take part. Train with train_private, "
            "and add --epsilon."
        )
    if _is_plugin(study) and config.studies.code is None:
        warnings.append(
            f'to find the code, each node.toml needs code = "{Path.cwd()}" under [studies], and a restart. '
            "init --task-folder sets it."
        )
    return warnings


def _is_plugin(study: Study) -> bool:
    return ":" in study.task.name and not study.task.bundle


def _describe_assumptions(study: Study) -> str:
    """Return what a study that was drafted without a node's configuration needs."""
    text = f"{MIN_UPDATES} or more sites with the dataset {study.task.data} (no --config)"
    if _is_plugin(study):
        text += ", and this directory as studies.code (init --task-folder .)"
    return text


def report_privacy(study: Study) -> Iterator[tuple[str, str]]:
    """Yield a line of the summary for each protection that is weaker than usual."""
    privacy = study.privacy
    if privacy.exchange != "sum":
        yield "exchange", f"{privacy.exchange}: no secure aggregation, so the leader reads each update"

    shares_only_totals = not study.kind.has_model or study.is_evaluation_only
    if privacy.trusted_sites and shares_only_totals:
        yield "totals", "can reveal a site's own sums (privacy.trusted_sites)"
    if privacy.lowers_validation_minimum:
        text = (
            f"a site shares metrics of {privacy.validation_minimum} or more samples, instead of "
            f"{MIN_VALIDATION_SAMPLES} (privacy.min_validation_samples)"
        )
        yield "minimum", text


def _require_no_other_code(code: Mapping[Path, str]) -> None:
    """Raise OperatorError if a template's code would overwrite a file with other content."""
    for path, text in code.items():
        if os.path.lexists(path) and not _has_content(path, text):
            raise OperatorError(f"{path} exists", remedy="choose another name, or keep this code with --from or --task")


def _has_content(path: Path, text: str) -> bool:
    is_readable = os.access(path, os.R_OK) and path.is_file()
    return is_readable and path.read_bytes() == text.encode()


def format_summary_line(heading: str, text: str) -> str:
    prefix = f"{escape_unprintable(heading):11} "
    return wrap(escape_unprintable(text), prefix, indent=12)


def _group_omitted(omitted: list[str], bundled: Collection[str]) -> list[str]:
    """Return the top directory's files first, and one entry for a directory with many files of which none is sent."""
    by_directory: dict[str, list[str]] = {}
    for entry in omitted:
        directory, slash, _ = entry.partition("/")
        by_directory.setdefault(directory + slash, []).append(entry)

    grouped = []
    for directory, entries in by_directory.items():
        has_bundled_file = any(name.startswith(directory) for name in bundled)
        if has_bundled_file or len(entries) <= _MAX_SHOWN_IN_DIRECTORY:
            grouped += entries
        else:
            grouped.append(directory)
    return sorted(grouped, key=lambda entry: "/" in entry)


def _list_omitted(entries: list[str], bundled: Collection[str]) -> str:
    omitted = _group_omitted(entries, bundled)
    shown = ", ".join(omitted[:_MAX_SHOWN_OMITTED])
    num_hidden = len(omitted) - _MAX_SHOWN_OMITTED
    if num_hidden > 0:
        shown += f" and {num_hidden} more"
    return shown


def report_left_out(draft: Draft, study: Study) -> Iterator[tuple[str, str]]:
    """Yield the summary's lines on what a bundle lacks of its source directory."""
    if draft.excluded:
        yield "excluded", f"{', '.join(draft.excluded)} (sites' data, or --exclude)"

    bundled = () if draft.bundle is None else draft.bundle.paths
    if ignored := find_omitted(draft.ignored, study.task.files):
        remedy = "to send a file, add --include PATH, or a pattern such as 'conf/*.yaml'"
        yield "ignored", f"{_list_omitted(ignored, bundled)} (omitted by Git's rules); {remedy}"
    if omitted := find_omitted(draft.omitted, study.task.files):
        remedy = "to send a text file, add --include PATH; to pin pretrained weights, add --weights PATH"
        yield "omitted", f"{_list_omitted(omitted, bundled)}; {remedy}"


def _print_summary(draft: Draft, study: Study, out: Path, cluster: StartCheck | None) -> None:
    lines = [*draft.report, *report_left_out(draft, study)]
    if isinstance(task_type(study.task), Script) and not study.initial:
        exception = "" if study.is_private_script else ", except those in local="
        lines.append(("initial", _INITIAL_MODEL_NOTE.format(exception=exception)))
    if cluster is None:
        lines.append(("assumes", _describe_assumptions(study)))
    if is_given("label"):
        lines += report_other_split(study, out)
    lines += report_sites(study, cluster)
    lines += report_privacy(study)

    for heading, text in lines:
        click.echo(format_summary_line(heading, text))


def _describe_copied_values(study: Study, *, has_images: bool, has_other_data: bool) -> tuple[str, str]:
    """Return where the copied values come from, and how to copy none."""
    if has_images:
        return "the directories above", "name the classes with --class"

    origin = "the tables above" if has_other_data else "this site's table"
    if study.kind.has_model:
        return origin, "use --hash-categories and --class"
    return origin, "choose other columns with --term"


def _print_copied_values(copied: Mapping[str, list[str]], origin: str, *, is_interactive: bool) -> None:
    """Print the end of the summary. If a question follows, use its stream, so that no redirection hides the values."""
    if not copied:
        return

    click.echo(format_summary_line("values", f"copied from {origin}; all members will see them:"), err=is_interactive)
    for column, values in copied.items():
        shown = ", ".join(values[:_MAX_SHOWN_VALUES])
        more = len(values) - _MAX_SHOWN_VALUES
        if more > 0:
            shown += f" and {more} more"
        click.echo(wrap(escape_unprintable(f"{column}: {shown}"), " " * 12, indent=14), err=is_interactive)


def _write(path: Path, text: str) -> None:
    require_trusted_output(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    except OSError as error:
        raise OperatorError(f"{path}: can't be written ({error.strerror})") from None


def _is_analyst(site: LocalSite) -> bool:
    """Return whether the user lacks root on an installed node, and so can neither act as its trainer nor approve."""
    return site.config is not None and site.is_installed and not site.drops_root


def _can_approve(study: Study, site: LocalSite) -> bool:
    """Return whether the user can give the approval that ``study start`` includes."""
    if site.config is None or is_automatic(study, site.config.studies):
        return True

    approvals = site.file.parent / APPROVALS_DIR
    if os.path.exists(approvals):
        return os.access(approvals, os.W_OK)
    return os.access(approvals.parent, os.W_OK)


def _print_next_steps(study: Study, out: Path, site: LocalSite, preparation: str | None) -> None:
    """``preparation`` has the arguments of the command that this site needs before it can run the study, if any."""
    heading = f"Wrote {out}. Next:"
    commands = list(_next_commands(study, out, site))
    if preparation and site.config is not None and not _is_analyst(site):
        # The preparation includes the check. It comes first, because a start already runs the code.
        prepare = f"{program_command()} {preparation} --digest {short_digest(study.digest)}{config_argument()}"
        commands = [prepare, commands[-1]]

    line = f"{heading} {commands[0]}"
    if len(commands) == 1 and len(line) <= WIDTH:
        click.echo(line)
        return

    click.echo(heading)
    for command in commands:
        click.echo(f"  {command}")


def _next_commands(study: Study, out: Path, site: LocalSite) -> Iterator[str]:
    config = site.config
    program = program_command()
    file = format_command([out])
    option = config_argument()
    is_analyst = _is_analyst(site)
    can_read_data = config is None or not (is_analyst or is_forbidden(config, study.task.data))
    has_own_code = _is_plugin(study) or bool(study.task.bundle) or task_type(study.task).runs_program
    needs_check = has_own_code or study.privacy.epsilon is not None  # private training hides invalid samples
    if can_read_data and needs_check:
        yield f"{program} check {file}{option}"

    if task_type(study.task).is_started_by_site and not is_analyst:
        if config:
            socket = format_command([os.path.relpath(config.state / SOCKET)])
        else:
            socket = "STATE/site/site.sock"
        script_name = study.task.options.get("script", "SCRIPT")
        script = format_command([str(script_name)])
        yield f"{program} run --no-trainer{option} &  # at each site"
        yield f"P2PFL_SITE={socket} python {script} {study.name} &  # at each site"

    if can_read_data and _can_approve(study, site):
        yield f"{program} study start {file} --wait{option}"
    else:
        yield f"{program} study propose {file}{option}"
