"""``p2pfl-node study files``: shows and removes the workspaces and the trainer's caches."""

import contextlib
import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.options import config_argument, config_option
from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.sizes import format_size
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.config.config import load
from appliance.config.prepared import prepared_directory
from appliance.trainer_jobs.local_site import LocalSite

if TYPE_CHECKING:
    from appliance.trainer_jobs.study_files_job import StoredItem, StudyFiles

_MAX_NOTICE_ITEMS = 10


@click.command(
    cls=Command,
    short_help="Show or remove this site's workspaces and caches.",
    examples={"Show what takes the trainer's disk space": "p2pfl-node study files"},
)
@config_option
@click.option("--remove", "paths", metavar="PATH", multiple=True, help="Remove a listed directory. Repeat for several.")
@click.option("--yes", is_flag=True, help="Confirm the action without prompting.")
def files(file: Path, paths: tuple[str, ...], *, yes: bool) -> None:
    """Show the studies' workspaces, their scripts' kept state and the trainer's caches at this site, with their sizes.

    All may hold this site's data. Kept state lets an amendment continue a study, and is removed with the study. The
    others stay. A cache may also hold models that you have put there. The node need not be running. On an installed
    node, this needs root.
    """
    site = LocalSite.find(file, is_required=True)
    paths = tuple(os.path.abspath(path) for path in paths)
    if paths and not yes:
        click.confirm(f"This removes {', '.join(paths)} from this site. Continue?", abort=True)

    items = _run(site, remove=paths).items
    if items is None:
        raise OperatorError("this user can't read the trainer's directory", remedy="run this command with sudo")

    if paths:
        for item in items:
            click.echo(f"removed {escape_unprintable(item.path)} ({format_size(item.size)})")
    elif items:
        _print_items(site, items)
    else:
        click.echo("this site has no workspaces and no caches")
    if not paths:
        _print_prepared(site)


def print_remaining_files(file: Path, study: str | None = None) -> None:
    """Name a study's workspaces and the caches, or all such files for None. A failure is only a warning."""
    try:
        site = LocalSite.find(file, is_required=True)
        found = _run(site)
    except OperatorError as error:
        click.echo(format_warning(f"the workspaces and caches can't be listed: {error}"), err=True)
        return

    _print_prepared(site)
    if found.items is None:
        click.echo(f"Workspaces stay in {escape_unprintable(found.workspaces)}. To see or remove them, and the caches:")
        click.echo(f"  sudo p2pfl-node study files{config_argument()}")
        return

    items = [item for item in found.items if item.size]
    if study is not None:
        items = [item for item in items if item.kind == "cache" or _is_workspace_of(study, item)]
        items.sort(key=lambda item: item.kind == "cache")
    if items:
        click.echo("These files stay at this site until you remove them:")
        _print_items(site, items[:_MAX_NOTICE_ITEMS], study)
    if len(items) > _MAX_NOTICE_ITEMS:
        click.echo(f"Without --remove, that command lists {len(items) - _MAX_NOTICE_ITEMS} more.")


def _print_prepared(site: LocalSite) -> None:
    prepared = prepared_directory(load(site.file)).absolute()
    if not glob.glob("*/*", root_dir=prepared):
        return

    size = 0
    for directory, _, names in os.walk(prepared):  # it skips what this user can't read
        for name in names:
            with contextlib.suppress(OSError):  # a preparation may be running
                size += os.lstat(os.path.join(directory, name)).st_size
    sudo = "sudo " if site.is_installed else ""
    click.echo(f"Prepared packages and pinned files take at least {format_size(size)} in {prepared}.")
    click.echo(f"To remove those that no study needs: {sudo}p2pfl-node study prune{config_argument()}")


def _is_workspace_of(study: str, item: "StoredItem") -> bool:
    pattern = re.escape(study) + "-[0-9a-f]{12}"
    return item.kind == "workspace" and re.fullmatch(pattern, Path(item.path).name) is not None


def _run(site: LocalSite, remove: tuple[str, ...] = ()) -> "StudyFiles":
    from appliance.trainer_jobs.study_files_job import StudyFilesJob  # noqa: PLC0415 - imports the trainer (slow)

    return run_job(StudyFilesJob(config=load(site.file), remove=remove), site)


def _print_items(site: LocalSite, items: Sequence["StoredItem"], study: str | None = None) -> None:
    """Print the items, and the command that removes one: the workspace of ``study``, if it is the first."""
    for item in items:
        click.echo(f"  {format_size(item.size):>7}  {item.kind:<12}  {escape_unprintable(item.path)}")

    argument = "PATH"
    if study is not None and items[0].kind == "workspace":
        argument = format_command([items[0].path])
    sudo = "sudo " if site.is_installed else ""
    if any(item.kind == "cache" for item in items):
        click.echo("All studies share the caches, which may also hold models that you have put there.")
    click.echo(f"To remove one: {sudo}p2pfl-node study files --remove {argument}{config_argument()}")
