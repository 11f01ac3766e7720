"""``p2pfl-node study prepare`` and ``study prune``: a site's packages and pinned files for its studies."""

import contextlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click
import msgspec
from msgspec import Struct

from appliance.cli.shared.bundles import naming_draft, require_local_bundle
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.options import PROGRAM, config_option, config_words, with_config
from appliance.cli.shared.progress import show_progress
from appliance.common.errors import OperatorError, PinnedFilesError
from appliance.common.ids import SHORT_DIGEST_DIGITS, short_digest
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_lines
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import Config, load
from appliance.config.prepared import prepared_directory
from appliance.consent.approvals import Approvals
from appliance.consent.privacy_limit import config_for_study
from appliance.environments.pip_process import PackageSource
from appliance.environments.pip_settings import index_variables
from appliance.environments.preparation import (
    Preparation,
    prepare_study,
    remove_environment,
    remove_unused,
    require_may_prepare,
)
from appliance.protocol.bundle import Bundle
from appliance.protocol.requirements import study_requirements
from appliance.protocol.study import Study
from appliance.readiness.dry_run import DryRunJob
from appliance.readiness.request import StudyStart
from appliance.readiness.start import StartCheck, base_model_warning
from appliance.sdk.amendments import find_decision_subject
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.prepared_environment import InstalledPackage
from appliance.study_setup.prepared_weights import weights_directory
from appliance.study_setup.study_file import load_study, read_initial_model
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.consent import ConsentError
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.site_python import prepared_config

_SEVERAL_INDEXES = (
    "pip's configuration has extra-index-url, so a package may come from any of its indexes. To use only one, "
    "pass --index-url."
)

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
wheels_option = click.option(
    "--wheels",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Take the packages only from the wheels in this directory.",
)
index_option = click.option(
    "--index-url", default="", metavar="URL", help="The package index.  [default: from pip's configuration]"
)


class _Target(NamedTuple):
    """The study that the argument NAME stands for. A draft's file has no ``details``, but its ``bundle``."""

    argument: str
    study: Study
    details: StudyDetails | None = None
    bundle: Bundle | None = None


class _Report(Struct, frozen=True, kw_only=True):
    """The output of ``--json``. ``python`` and ``weights`` are None if the study has none among the prepared files."""

    study: str
    digest: str
    changed: bool
    python: str | None
    packages: list[InstalledPackage]
    weights: str | None
    ok: bool
    check: list[str]


@click.command(
    cls=Command,
    short_help="Install a study's packages and pinned files at this site.",
    examples={
        "Install the packages from this site's index, and the author's weights": (
            "sudo p2pfl-node study prepare letters --weights letters.files"
        ),
        "Install the packages without a network": "sudo p2pfl-node study prepare letters --wheels /srv/wheels",
    },
)
@config_option
@click.argument("name")
@click.option("--digest", default="", help="Prepare only the study with this digest, even if it is not approved.")
@click.option(
    "--weights",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="A directory with the study's pinned files. Can be repeated.",
)
@wheels_option
@index_option
@json_option
def prepare(
    file: Path, name: str, *, digest: str, weights: tuple[Path, ...], wheels: Path | None, index_url: str, as_json: bool
) -> None:
    """Install a study's packages and pinned files at this site, and then try the study, as check does.

    The packages go into an environment that reuses the site's PyTorch. The trainer uses it without a restart.
    A package can do all that the study's code can, so this needs the study's approval, its digest, or a confirmation.
    NAME may be a study file, for a study that has not been started. Of a study with a pending amendment, that amendment
    is prepared.
    """
    config = load(file)
    site = LocalSite(file=file, config=config)
    require_may_prepare(site, config)
    target = _find_target(config, name, digest)
    study = target.study
    _require_consent(target, Approvals.of_node(file, config.studies), digest)

    preparation = install(site, config, study, wheels=wheels, index_url=index_url, weights=weights)
    directory = weights_directory(study.task, prepared_directory(config).absolute())
    pinned = str(directory) if directory.is_dir() else None
    if as_json:
        _print_json(site, config, target, preparation, pinned)
        return

    _print_preparation(target, preparation, pinned)
    click.echo(_check(site, config, target, preparation))


def install(
    site: LocalSite, config: Config, study: Study, *, wheels: Path | None, index_url: str, weights: Sequence[Path] = ()
) -> Preparation:
    """Install the packages and the pinned files of a study that has this site's consent. Raises OperatorError."""
    if wheels is not None and index_url:
        raise click.UsageError("give either --wheels or --index-url")
    if wheels is not None and not os.path.isdir(wheels):
        raise OperatorError(f"--wheels: {wheels} is not a directory")
    require_may_prepare(site, config)

    source = PackageSource(wheels=wheels)
    if wheels is None:
        source = PackageSource(variables=index_variables(index_url))
    with show_progress(f"preparing {study.name}"):
        preparation = prepare_study(config, study, source, weights)
    if preparation.has_new_packages and "PIP_EXTRA_INDEX_URL" in source.variables:
        click.echo(format_warning(_SEVERAL_INDEXES), err=True)
    return preparation


def _find_target(config: Config, name: str, digest: str = "") -> _Target:
    if "/" in name or ("." in name and os.path.isfile(name)):
        study = load_study(Path(name))
        return _Target(name, study, bundle=require_local_bundle(study, Path(name)))

    try:
        details = NodeApi(config.state).study(name, archived=True)
    except OperatorError as error:
        if os.path.isfile(f"{name}.toml"):
            raise error.with_further_remedy(f"for the draft, name its file, {name}.toml") from None
        raise
    details = find_decision_subject(details, config.node, digest)
    return _Target(name, details.study, details)


def _require_consent(target: _Target, approvals: Approvals, digest: str) -> None:
    """Only the digest of this very study counts, since that covers its packages. The node's word counts for nothing."""
    study = target.study
    name = target.argument
    review = with_config(f"p2pfl-node study show {name}")
    if approvals.is_refused(study.digest):
        if target.details is None:
            review = "you have reviewed the file and its code"
        raise OperatorError(
            f"this site has refused the study {name}", remedy=f"to reverse that, approve it after {review}"
        )

    if digest:
        digits = digest.removeprefix("sha256:")
        if len(digits) < SHORT_DIGEST_DIGITS:
            raise OperatorError(f"--digest needs at least the {SHORT_DIGEST_DIGITS} digits that study show prints")
        if not study.digest.startswith(f"sha256:{digits}"):
            remedy = f"review it again: {review}"
            if target.details is None:
                remedy = f"review the file and its code again, and then give --digest {short_digest(study.digest)}"
            raise OperatorError(f"the study {name} has another digest than {digest}; {remedy}")
        return

    if approvals.covers_study(study) or _confirm(study):
        return
    if target.details is None:
        raise OperatorError(
            f"this command runs the code and the packages of {name}; once you have reviewed them, confirm on a "
            f"terminal, or add --digest {short_digest(study.digest)}"
        )
    raise OperatorError(
        f"this site has not approved the study {name}",
        remedy=f"approve it, or add --digest, after its review: {review}",
    )


def _confirm(study: Study) -> bool:
    if sys.stdin is None or not sys.stdin.isatty():
        return False

    text = f"this site has not approved the study {study.name}. This command runs its code"
    if study.task.bundle and (requirements := study_requirements(study.task)):
        packages = ", ".join(requirement.text for requirement in requirements)
        text += f", and that of {packages} and their dependencies"
    click.echo(format_warning(f"{text}, which can read and change all data of the trainer."), err=True)
    click.echo(f"The study's digest is {short_digest(study.digest)}.", err=True)
    return click.confirm("Have you reviewed it, and do you want to prepare it?", err=True)


def _prune_command(target: _Target) -> str:
    return format_command([PROGRAM, "study", "prune", target.argument, *config_words()])


def _print_preparation(target: _Target, preparation: Preparation, pinned: str | None) -> None:
    study = target.study
    if preparation.has_changed:
        click.echo(f"Prepared {study.name}.")
    else:
        click.echo(f"There is nothing to install for {study.name}.")

    if preparation.environment is not None:
        packages = ", ".join(f"{each.name}=={each.version}" for each in preparation.environment.record.packages)
        click.echo(wrap(f"Its environment has {packages}.", indent=2))
        if not preparation.has_changed:
            click.echo(f"To build it again, first remove it with {_prune_command(target)}")
    if pinned is not None:
        click.echo(f"Its pinned files are in {pinned}")


def _print_json(site: LocalSite, config: Config, target: _Target, preparation: Preparation, pinned: str | None) -> None:
    """Check the study, and print the report even if that fails."""
    failure = None
    try:
        text = _check(site, config, target, preparation)
    except OperatorError as error:
        failure = error
        text = str(error)

    environment = preparation.environment
    report = _Report(
        study=target.study.name,
        digest=target.study.digest,
        changed=preparation.has_changed,
        python=None if environment is None else str(environment.python),
        packages=[] if environment is None else environment.record.packages,
        weights=pinned,
        ok=failure is None,
        check=text.splitlines(),
    )
    click.echo(msgspec.json.encode(report))
    if failure is not None:
        raise failure


def _check(site: LocalSite, config: Config, target: _Target, preparation: Preparation) -> str:
    """Try the study on this site's data, and return the report. Raises OperatorError."""
    study = target.study
    if not study.includes(config.node):
        return "The study was not run, because this site is not in privacy.sites."
    if task_type(study.task).is_started_by_site:
        return "The study was not run, because this site starts its script itself."

    bundle = target.bundle
    if target.details is None:
        start = StartCheck.observe(config).find_start(study)
    else:
        api = NodeApi(config.state)
        start = StudyStart.of_details(target.details, config.node, api.studies(archived=True))
        if study.task.bundle:
            bundle = api.bundle(study.task.bundle)

    job = DryRunJob(
        config=prepared_config(config_for_study(site.file, config, study), study),
        study=study,
        bundle=bundle,
        base=_find_base_model(config, target),
        start=start,
    )
    naming = naming_draft(Path(target.argument)) if target.details is None else contextlib.nullcontext()
    try:
        with naming:
            result = run_job(job, site, digest=study.digest)
        if result.exclusion:
            raise OperatorError(result.exclusion)
    except ConsentError:  # a draft has the code of another member's study
        command = [PROGRAM, "check", target.argument, *config_words()]
        cause = f"{study.name} is prepared, but its code needs further consent"
        raise OperatorError(cause, remedy="run", command=command) from None
    except OperatorError as error:
        failure = error.with_context(f"this site can't run the study {study.name} yet")
        if preparation.environment is not None and not isinstance(error, PinnedFilesError):
            remedy = f"if the installed packages are the cause, return to the site's own with {_prune_command(target)}"
            failure = failure.with_further_remedy(remedy)
        raise failure from None
    return f"This site can run the study {study.name}.\n{escape_lines(result.report)}"


def _find_base_model(config: Config, target: _Target) -> BaseModel | None:
    """Return the model from which a program's study starts; None if it names none, or this site can't get it."""
    study = target.study
    if study.initial is None or not task_type(study.task).runs_program:
        return None

    details = target.details
    if details is not None and not details.view.proposal:
        return _find_committed_model(NodeApi(config.state), details)

    try:
        from_file = read_initial_model(study, Path(target.argument).parent) if details is None else None
        base = StartCheck.observe(config).base_model(study, from_file)
    except OperatorError as error:  # only the site that starts the study needs the model
        click.echo(format_warning(f"{error}. Correct that before you start the study."), err=True)
        return None

    if warning := base_model_warning(study, base):
        click.echo(format_warning(warning), err=True)
    return base


def _find_committed_model(api: NodeApi, details: StudyDetails) -> BaseModel | None:
    """Return the initial model of a started study, or the model from which it was made, if this node serves one."""
    with contextlib.suppress(OperatorError):  # the earlier study may be deleted
        entries = api.lineage(details.view.name)
        if details.source_study is not None:  # a site may not have the initial model before its approval
            entries += api.lineage(details.source_study)
        for entry in entries:
            if entry.here and entry.digest in (details.initial_model, details.source_model):
                return BaseModel(content=api.model(entry))
    return None


@click.command(
    cls=Command,
    short_help="Remove the prepared files that no study needs.",
    examples={
        "Free the space of deleted studies": "sudo p2pfl-node study prune",
        "Run a study with the site's own packages again": "sudo p2pfl-node study prune letters",
    },
)
@config_option
@click.argument("name", default="")
@json_option
def prune(file: Path, name: str, *, as_json: bool) -> None:
    """Remove the environments and pinned files of study prepare that only deleted or refused studies have used.

    A finished or archived study keeps them, because model export may need them.
    With NAME, remove only that study's environment. All studies that share it return to the site's own packages.
    """
    config = load(file)
    require_may_prepare(LocalSite(file=file, config=config), config)
    if name:
        paths = remove_environment(config, _find_target(config, name).study.task)
    else:
        approvals = Approvals.of_node(file, config.studies)
        listed = NodeApi(config.state).studies(archived=True, proposed=True)
        studies = [study for details in listed for study in _find_settings(details)]
        paths = remove_unused(config, [study.task for study in studies if not approvals.is_refused(study.digest)])

    removed = [str(path) for path in paths]
    if as_json:
        click.echo(msgspec.json.encode({"changed": bool(removed), "removed": removed}))
        return
    for path in removed:
        click.echo(f"removed {path}")
    if not removed:
        click.echo("There is nothing to remove.")


def _find_settings(details: StudyDetails) -> list[Study]:
    """Return the settings with which a study runs, may continue, or may return from an amendment."""
    studies = [details.study, *(revision.study for revision in details.revisions[-2:])]
    return studies if details.amended is None else [*studies, details.amended]
