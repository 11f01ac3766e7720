"""``p2pfl-node study code``, and the code's part of ``study show``. Neither runs any of it."""

import difflib
from collections.abc import Iterator
from pathlib import Path

import click

from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.options import FILE, config_argument, config_option
from appliance.cli.shared.service_user import TRAINER_USER, run_as_service
from appliance.common.errors import OperatorError
from appliance.common.ids import short_digest
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.bundle_files import write_bundle
from appliance.config.config import Config, load
from appliance.config.study_file import render_study
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import FLOWER_TASK, SCRIPT_TASK
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.trainer.task_code import BUILT_IN, is_statistics

_MAX_LISTED_FILES = 40


@click.command(name="code", short_help="Print, write or compare the code that a study carries.")
@config_option
@click.argument("name")
@click.option("--out", metavar="DIR", type=FILE, help="Write the files into this new or empty directory.")
@click.option("--diff", "other", metavar="STUDY", help="Print what has changed since this study, with the settings.")
def code(file: Path, name: str, out: Path | None, other: str | None) -> None:
    """Print the files of a study's bundle, with invisible characters escaped. None of the code runs."""
    api = NodeApi(load(file).state)
    study = api.study(name, archived=True).study
    if not study.task.bundle:
        raise OperatorError(f"the study {name} carries no code; see p2pfl-node study show {name}")
    bundle = api.bundle(study.task.bundle)
    if out is not None:
        write_bundle(bundle, out)
        click.echo(f"{out}: {len(bundle.files)} files, and their digests in SHA256SUMS")
    if other is not None:
        earlier = api.study(other, archived=True).study
        files = api.bundle(earlier.task.bundle).files if earlier.task.bundle else {}
        settings = ({"/ the study's settings": render_study(each)} for each in (earlier, study))  # no path begins so
        click.echo("\n".join([*_diff(*settings), *_diff({**files}, {**bundle.files})]))
    elif out is None:
        for path in bundle.paths:
            numbered = (f"{number:5}  {line}".rstrip() for number, line in enumerate(_lines(bundle.files[path]), 1))
            click.echo("\n".join([f"==> {path}", *numbered, ""]))
    for warning in _hidden_text_warnings(bundle):
        click.echo(format_warning(warning), err=True)


def _lines(text: str) -> list[str]:
    """Split a file where Python does, and escape what a terminal would hide or obey."""
    return [escape_unprintable(line.decode().expandtabs()) for line in text.encode().splitlines()]


def _diff(old: dict[str, str], new: dict[str, str]) -> Iterator[str]:
    for path in sorted(path for path in old | new if old.get(path) != new.get(path)):
        yield f"==> {path}: {'added' if path not in old else 'removed' if path not in new else 'changed'}"
        hunks = [*difflib.unified_diff(_lines(old.get(path, "")), _lines(new.get(path, "")), lineterm="")][2:]
        yield from hunks or ["only in line endings or tabs"] * (path in old and path in new)


def _hidden_text_warnings(bundle: Bundle) -> Iterator[str]:
    for path in bundle.paths:
        text = bundle.files[path].removeprefix("\ufeff").replace("\r\n", "\n").replace("\t", " ")
        if lines := [number for number, line in enumerate(text.split("\n"), 1) if not line.isprintable()]:
            yield f"{path} has invisible characters, first in line {lines[0]}; an editor may not show what runs"


def review_code(study: Study, config: Config) -> tuple[list[tuple[str, list[str]]], list[str]]:
    """Return the headings and texts of a review that describe the study's code, and what this site lacks for it."""
    task = study.task
    if not task.bundle:
        return [*_unbundled_rows(study)], []
    kind = {SCRIPT_TASK: f"the script {task.options.get('script')}", FLOWER_TASK: "a Flower app"}.get(task.name)
    rows = [("task", [f"{kind or task.name}, in the study's bundle"])]
    try:
        bundle = NodeApi(config.state).bundle(task.bundle)
        bundle.require_entry(task)
    except OperatorError as error:
        return rows, [str(error)]
    more = [f"and {len(bundle.paths) - _MAX_LISTED_FILES} more files"] * (len(bundle.paths) > _MAX_LISTED_FILES)
    risks = ["it can read all data of this site's trainer, and put rows into what it shares"]
    risks += ["the installed packages that it imports are not verified"]
    if task.is_script and study.privacy.epsilon:
        risks += ["only its own code adds noise, and its epsilon is not charged to this site's ledger"]
    if not study.kind.has_model:
        risks += ["all members read its result, and the text of an AnalysisError that it raises"]
    failure = "the exception's type and the line of the bundle, but never its message"
    rows += [
        ("code", [*bundle.paths[:_MAX_LISTED_FILES], *more]),
        ("code risks", [*risks, *_hidden_text_warnings(bundle)]),
        ("if it fails", [f"members see {'only that the task failed' if study.privacy.epsilon else failure}"]),
    ]
    return rows, run_as_service(TRAINER_USER, config, lambda: _missing_packages(study, bundle, config), list[str])


def read_command(study: Study) -> str:
    return f"to read its code:\n  p2pfl-node study code {study.name}{config_argument()}\n"


def _missing_packages(study: Study, bundle: Bundle, config: Config) -> list[str]:
    from appliance.cli.check.dry_run import trainer_python  # noqa: PLC0415 - imports NumPy (slow)
    from appliance.trainer.programs.program import find_missing_packages  # noqa: PLC0415 - as above

    python = (study.task.is_script and config.trainer.python) or trainer_python(config)
    missing = find_missing_packages(str(python), study.task, bundle)
    return [*missing.errors, *missing.warnings]


def _unbundled_rows(study: Study) -> Iterator[tuple[str, list[str]]]:
    task = study.task
    if task.name in BUILT_IN or is_statistics(task):
        yield "task", [f"{task.name}, built in"]
    elif task.code and task.name != SCRIPT_TASK:
        yield "task", [f"{task.name}, code {short_digest(task.code)}"]
        yield "not verified", ["anything but the .py files of its module or package: other imports, and data files"]
    else:
        yield "task", [f"{task.name}: each site starts its own program"]
        yield (
            "not verified",
            ["that program's code" + "; only the program itself can check task.code" * bool(task.code)],
        )
