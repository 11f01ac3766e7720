"""What this site lacks to take part in a study, for its review. None of the study's code runs."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from appliance.cli.shared.job_terminal import run_job
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.config.reload import data_digest
from appliance.consent.approvals import Approvals
from appliance.consent.privacy_limit import config_for_study, describe_exemption, find_budget
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.readiness.request import StudyStart
from appliance.readiness.review_job import Readiness, ReviewJob
from appliance.sdk.client import NodeApi
from appliance.sdk.review.sites import may_have_contributed
from appliance.sdk.review.sums import describe_changed_data
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.trainer_directory import can_read_trainer_dir

_NOT_INCLUDED = "does not apply: the study does not include this site"


class SiteReview(NamedTuple):
    """Texts that are neither wrapped nor escaped. ``fit`` sums up ``missing``, which is never empty."""

    columns: list[str]
    warnings: list[str]
    missing: list[str]
    fit: str
    unusual: list[str]


class _Gaps(NamedTuple):
    """What this site lacks, and what can't be known yet."""

    missing: Sequence[str] = ()
    doubts: Sequence[str] = ()


def review_site(
    details: StudyDetails,
    file: Path,
    config: Config,
    bundle: Bundle | None,
    *,
    code_error: str,
    studies: list[StudyDetails],
) -> SiteReview:
    """Compare a study with this site's files, and add what the running trainer has found."""
    study = details.study
    study_config = config_for_study(file, config, study)
    start = StudyStart.of_details(details, config.node, studies)
    job = ReviewJob(config=study_config, study=study, bundle=bundle, start=start)
    try:
        found = run_job(job, LocalSite(file=file, config=config))
    except OperatorError as error:  # the rest of the review does not depend on the trainer
        found = Readiness(doubts=[str(error)])

    missing = list(found.problems)
    doubts = list(found.doubts)
    if code_error:
        missing.append(code_error)

    warnings = list(found.other_versions)
    if found.doubtful_packages and _has_run(details, config):
        warnings += [f"the study runs here without {text}" for text in found.doubtful_packages]
    else:
        missing += found.doubtful_packages

    unusual = [describe_changed_data(found.earlier_sums), found.repeated_persons]
    if study_config != config:
        unusual.append(describe_exemption(study, config.data))
    if Approvals.of_node(file, config.studies).read_allowed_difference(study):
        unusual.append("This site has allowed one run to differ from earlier analyses in a few of its persons.")
    if found.budget_shortage and details.view.state != "finished":
        missing.append(found.budget_shortage)

    if not details.view.includes(config.node):
        missing = [_NOT_INCLUDED]
        doubts = []
    elif not missing and not doubts:
        gaps = _ask_node(details, config)
        missing += gaps.missing
        doubts += gaps.doubts
        has_records = bool(start.origins) and can_read_trainer_dir(config)
        if details.view.proposal and study.initial is not None and not has_records:
            doubts.append("whether validation rows trained the initial model. The start checks that")

    unknown = [f"unknown: {doubt}" for doubt in doubts]
    faults = _find_data_faults(details, config)
    return SiteReview(
        columns=found.columns,
        warnings=[*warnings, *faults],
        missing=[*missing, *unknown] or ["nothing"],
        fit=_describe_exclusion(details, config) or _describe_fit(missing, unknown, faults, found),
        unusual=unusual,
    )


def _describe_exclusion(details: StudyDetails, config: Config) -> str:
    """Return ``SiteReview.fit`` if the study does not include this site; otherwise an empty string."""
    if details.view.includes(config.node):
        return ""
    if may_have_contributed(details, config.node):
        return "is no longer used, but was in earlier rounds"
    return "is not used"


def _describe_fit(missing: list[str], unknown: list[str], faults: list[str], found: Readiness) -> str:
    facts = [text for table in found.usage for text in table.describe()]
    if problems := [*missing, *faults]:
        verdict = f"needs attention: {'; '.join(problems)}"
        if not facts:
            return verdict
        return " ".join([f"{verdict.removesuffix('.')}.", *facts])

    verdict = "; ".join(unknown) or "can be used"
    if found.has_column_warnings:
        verdict += "; see the warnings about its columns below"
    if not facts:
        return verdict
    return " ".join([f"{verdict}.", *facts, "This review can't detect wrong units or swapped codes."])


def _find_data_faults(details: StudyDetails, config: Config) -> list[str]:
    """Return what the node has found by comparing this site's data with the study's totals."""
    try:
        status = NodeApi(config.state).status(details.view.name)
    except OperatorError:
        return []

    if details.view.name not in status.suspect_data_studies:
        return []

    faults = zip(status.fault_areas, status.faults, strict=True)
    return [text.removeprefix("data: ") for area, text in faults if area == "data"]


def review_budget(details: StudyDetails, file: Path, config: Config) -> str:
    """Return a warning if too little privacy budget is left for a study. Unlike a dry run, it loads no data."""
    study = details.study
    if details.view.state == "finished" or not details.view.includes(config.node):
        return ""
    if study.privacy.epsilon is None or find_budget(study.task.data, config.data) is None:
        return ""

    job = ReviewJob(config=config, study=study, bundle=None, checks_only_budget=True)
    try:
        return run_job(job, LocalSite(file=file, config=config)).budget_shortage
    except OperatorError as error:
        return f"the remaining privacy budget is unknown: {error}"


def _has_run(details: StudyDetails, config: Config) -> bool:
    """Return whether the study's latest dry run or work has succeeded at this site."""
    try:
        view = NodeApi(config.state).status(details.view.name).readiness.get(details.view.name)
    except OperatorError:
        return False
    return view is not None and view.state == "ready"


def _ask_node(details: StudyDetails, config: Config) -> _Gaps:
    """Return what is missing or unknown, although the site's files suit the study."""
    try:
        status = NodeApi(config.state).status(details.view.name)
    except OperatorError as error:
        return _Gaps(doubts=[str(error)])

    view = status.readiness.get(details.view.name)
    if details.is_amendment and details.study.task.bundle:
        return _Gaps(doubts=[f"whether the amended code runs here. To try it: {_prepare_command(details.study)}"])
    if view is None or view.state == "unapproved":
        return _find_gaps_without_dry_run(details.study, config, status)
    if reload := _find_pending_reload(details.study, config, status):
        return _Gaps(missing=[reload])  # the trainer's findings are those of the earlier settings
    if view.state == "ready":
        return _Gaps(missing=view.warnings)
    if view.state == "failed":
        return _Gaps(missing=[view.reason])
    return _Gaps(doubts=[view.reason])


def _prepare_command(study: Study) -> str:
    return f"p2pfl-node study prepare {study.name}"


def _find_pending_reload(study: Study, config: Config, status: Status) -> str:
    name = study.task.data
    if status.loaded_data is None or status.loaded_data.get(name) == data_digest(config.data[name]):
        return ""
    return f"[data.{name}] as it is in node.toml: run p2pfl-node reload"


def _find_gaps_without_dry_run(study: Study, config: Config, status: Status) -> _Gaps:
    name = study.task.data
    kind = task_type(study.task)
    if kind.is_started_by_site:
        return _Gaps(doubts=["this site must start its own program"])

    missing = []
    node = status.nodes.get(status.node)
    if node is not None and node.lacks:
        missing.append("a running trainer; see p2pfl-node status")

    if reload := _find_pending_reload(study, config, status):
        missing.append(reload)

    doubts = []
    data = config.data[name]
    uses_bundled_data = study.task.is_built_in and kind.source is None and data.source == "digits"
    if kind.runs_program and study.privacy.epsilon is not None:  # the trainer never tries such a program
        doubts.append(f"whether the task runs on this data. To try it: {_prepare_command(study)}")
    elif kind.source != "table" and not uses_bundled_data:
        doubts.append("whether the task runs on this data. A dry run follows the approval")
    elif find_budget(name, config.data) is not None:
        doubts.append("its exact cost to the privacy budget. A dry run follows the approval")
    return _Gaps(missing=missing, doubts=doubts)
