"""The directory of ``p2pfl-node simulate --out``. All functions raise OperatorError."""

import os
import stat
import zipfile
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from appliance import __version__
from appliance.cli.report.html_file import REPORT_FILE, render_report
from appliance.cli.report.model_result import ModelResult
from appliance.cli.report.snapshot import model_snapshot
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.node.api.curves import encode_curves
from appliance.sdk.methods.builder import describe_simulated_methods
from appliance.simulation.jobs.kept_results import KeptResults
from appliance.system.files import state_errors, write_atomically
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.trainer_links import require_trusted_output

ARCHIVE_FILE = ".sites.zip"
"""Carries the working directories out of the job, which may run in the trainer's sandbox."""
_SITES_DIR = "sites"


def prepare_directory(directory: Path) -> None:
    """Create the directory, or accept an empty one. Root accepts none in which another user could place a link."""
    require_trusted_output(directory)
    with state_errors("create", directory):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = directory.stat()
        is_empty = not any(directory.iterdir())

    if not is_empty:
        raise OperatorError(f"--out: {directory} is not empty", remedy="remove it, or name a new directory")
    is_shared = status.st_uid != 0 or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    if os.geteuid() == 0 and is_shared:
        raise OperatorError(f"--out: other users than root can write to {directory}", remedy="name a new directory")


def write_directory(directory: Path, kept: KeptResults, results: bytes, site_names: Mapping[str, str]) -> None:
    """Write the files, and list them. ``site_names`` has the name in the output for each site's name in the study."""
    contents = {"model.safetensors": kept.last_model}
    notes = ["model.safetensors is the last global model"]
    if kept.best_model:
        contents["best.safetensors"] = kept.best_model
        notes.append("best.safetensors is the best one")
    contents["results.json"] = msgspec.json.format(results, indent=2) + b"\n"

    require_trusted_output(directory)
    for name, content in contents.items():
        write_atomically(directory / name, content, mode=0o644, overwrite=False)
    _unpack_workspaces(directory / ARCHIVE_FILE, directory / _SITES_DIR)
    notes.append(f"{_SITES_DIR}/ has the files that the script wrote at each site")

    if report := _render_report(kept, site_names):
        write_atomically(directory / REPORT_FILE, report, mode=0o644, overwrite=False)
        notes.append(f"{REPORT_FILE} describes the best model")
        if task_type(kept.details.study.task).script_arguments:
            notes[-1] += ", and has the script's arguments, which may hold paths"
    else:
        notes.append("there is no report, because the sites have shared no metrics")
    click.echo("\n" + wrap(escape_unprintable(f"In {directory}, {'; '.join(notes)}."), width=80))


def _unpack_workspaces(archive: Path, target: Path) -> None:
    """Unpack and remove an untrusted archive. ``extractall`` creates no links or modes, and stays in ``target``."""
    try:
        with state_errors("write", target), zipfile.ZipFile(archive) as content:
            if sum(entry.file_size for entry in content.infolist()) > archive.stat().st_size:
                raise ValueError("it is larger than its archive")
            target.mkdir()
            content.extractall(target)
    except (zipfile.BadZipFile, ValueError, EOFError, RuntimeError) as error:
        reason = escape_unprintable(str(error))
        raise OperatorError(f"the trainer's process has sent an invalid working directory ({reason})") from None
    finally:
        archive.unlink(missing_ok=True)


def _render_report(kept: KeptResults, site_names: Mapping[str, str]) -> bytes:
    """Return the report of ``study result``; empty if no model has shared metrics."""
    best = kept.details.view.best
    if best is None or not kept.summary.groups:
        return b""

    result = ModelResult(
        details=kept.details,
        summary=kept.summary,
        methods=describe_simulated_methods(kept.details),
        best=best,
        curves=msgspec.json.decode(encode_curves(kept.lineage)),
        other_versions=frozenset(),
        importance=None,
    )
    now = datetime.now(UTC)
    origin = f"Simulated by p2pfl-node {__version__} on {now:%Y-%m-%d at %H:%M} UTC."
    if aliases := [f"{site} is {name}" for site, name in site_names.items() if site != name]:
        origin += f" Among the sites, {', '.join(aliases)}."
    warning = "This is a simulation on one machine. No site has approved it, and nothing was signed or encrypted."
    return render_report(model_snapshot(result, now) | {"origin": origin, "warning": warning})
