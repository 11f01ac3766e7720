"""Builds a study's review. It reads no file, and runs none of the study's code."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, short_digest
from appliance.common.invisible_characters import escape_invisible
from appliance.protocol.study import Study
from appliance.sdk.review.analysis import analysis_risks, shared_totals
from appliance.sdk.review.code import code_risks, describe_failure, describe_task
from appliance.sdk.review.cohort import cohort_risks, table_topics
from appliance.sdk.review.risks import (
    may_sum_other_sites,
    privacy_risks,
    repetition_warning,
    result_risks,
    validation_minimum_risks,
)
from appliance.sdk.review.shared_data import shared_data
from appliance.sdk.review.sites import NOT_APPROVED, site_topics
from appliance.sdk.views.review import ReviewCommand, ReviewSection, SectionKey, StudyReview, Topic
from appliance.sdk.views.status import ReadinessView
from appliance.sdk.views.studies import StudyDetails
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import render_study

_DRY_RUN_TEXTS = {
    "unapproved": "This site's trainer tries the study only after the approval.",
    "checking": "This site's trainer is trying the study.",
    "ready": "This site's trainer has tried the study, and can run it.",
    "failed": "This site's trainer can't run the study.",
    "unknown": "It is not known whether this site's trainer can run the study.",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalFindings:
    """The parts of a review that only an operator may see, because they name paths, values or code.

    Attributes:
        warning: what the reviewer must read first; usually empty.
        data_location: where the site keeps the study's dataset; empty if it has none.
        risks: the site's other datasets, and warnings about the study's code.
        code_files: the files of the study's bundle.
        readiness: how the site's data and packages match the study.
    """

    warning: str = ""
    data_location: str = ""
    risks: Sequence[Topic] = ()
    code_files: Sequence[str] = ()
    readiness: Sequence[Topic] = ()


def build_review(
    details: StudyDetails, studies: list[StudyDetails], site: NodeName, local: LocalFindings | None = None
) -> StudyReview:
    """Return the review of a study for a site. Without ``local``, it has only what every local user may read.

    The settings and the digest are computed from ``details.study``, so that a compromised node can't make a command
    display one study and get another approved.
    """
    if local is None:
        local = public_findings(details)

    sections = [
        _section("overview", "Study", _overview(details, local)),
        _section("shared", "What leaves this site", _shared(details, site)),
        _section("risks", "Risks", _risks(details, studies, site, local)),
        _section("work", "What the study does", _work(details.study, local)),
        _section("readiness", "Whether this site can run it", local.readiness),
        _section("sites", "Decisions and participation", site_topics(details, studies)),
    ]
    return StudyReview(
        site=site,
        state=escape_invisible(details.view.text),
        digest=details.study.digest,
        settings=render_study(details.study),
        sections=[section for section in sections if section.topics],
        commands=list(_commands(details, site)),
        is_open=_is_open(details, site),
    )


def _section(key: SectionKey, title: str, topics: Iterable[Topic]) -> ReviewSection:
    """Return a section without empty texts and topics. Every text is escaped here, because any may quote a peer."""
    escaped = []
    for topic in topics:
        texts = [escape_invisible(text) for text in topic.texts if text]
        if texts:
            escaped.append(Topic(topic.heading, texts))
    return ReviewSection(key=key, title=title, topics=escaped)


def public_findings(details: StudyDetails, readiness: ReadinessView | None = None) -> LocalFindings:
    """Return what the console says instead of an operator's findings. It omits the dry run's texts: they quote data."""
    name = details.view.name
    task = details.study.task
    dry_run = []
    if readiness is not None:
        dry_run.append(_DRY_RUN_TEXTS[readiness.state])
        if readiness.warnings:
            dry_run.append("It warns of something that may spoil this site's contribution.")

    unknown = [
        "The console has no access to this site's data, so it does not know how well the dataset, its columns, its "
        f"privacy budget and the installed packages fit the study. To find out, run p2pfl-node study show {name}"
    ]
    if not task.is_built_in:
        unknown.append("That command also lists the other datasets that the study's code could read.")

    files = []
    if task.bundle:
        files.append(
            "Only operators can read the code, so the console has not checked it. To see its files, with warnings "
            f"of hidden text, run p2pfl-node study code {name}"
        )
    return LocalFindings(code_files=files, readiness=[Topic("dry run", dry_run), Topic("not checked", unknown)])


def _overview(details: StudyDetails, local: LocalFindings) -> Iterator[Topic]:
    study = details.study
    yield Topic("warning", [local.warning])
    # One paragraph, so that the author's lines can't pass for statements of the review.
    yield Topic("description", [study.description.replace("\n", " ")])

    at = f"{datetime.fromtimestamp(details.at, UTC):%Y-%m-%d %H:%M} UTC"
    if details.view.proposal:
        text = f"by {details.proposed_by} at this site, {at}."
        if details.view.proposal in ("pending", "refused"):
            text += " No other site has seen it. An approval here starts it, and sends it to all members."
        yield Topic("proposed", [text])
    else:
        yield Topic("started", [f"by {details.by}, {at}"])

    originals = {terms.variant_of.study for terms in details.terms.values() if terms.variant_of is not None}
    yield Topic("variant of", sorted(originals))

    data = study.task.data
    if local.data_location:
        data += f", at this site: {local.data_location}"
    yield Topic("data", [data])


def _shared(details: StudyDetails, site: NodeName) -> Iterator[Topic]:
    yield Topic("in short", [_summarize_shared(details, site)])
    if details.view.proposal:
        text = "All members get the study's settings, with any values that they list, its code and any initial model."
        yield Topic("at its start", [text])
    if details.study.kind.has_model:
        yield from shared_data(details, site)
    else:
        yield from shared_totals(details)
    yield Topic("if it fails", list(describe_failure(details.study)))


def _summarize_shared(details: StudyDetails, site: NodeName) -> str:
    study = details.study
    if not study.includes(site) or not details.view.includes(site):
        return (
            "Nothing from its dataset: this site is not among the study's sites, so they don't wait for its approval. "
            "The following, and the risks, apply to a site that takes part."
        )
    if not study.task.is_built_in:
        return (
            "The study runs code that is not part of p2pfl-node, and that code can send anything, even rows. The "
            "following holds only if the code is honest, so have it read before you approve."
        )

    if not study.kind.has_model:
        sent = "This site sends exact counts and sums of its rows."
    elif study.is_evaluation_only:
        sent = "This site tests an existing model on its rows, and sends how well it did."
    else:
        sent = "The sites train one model in rounds, and send numbers that they compute from their rows."
    return f"{sent} No rows are sent, but the numbers can reveal something about them: see the risks."


def _risks(details: StudyDetails, studies: list[StudyDetails], site: NodeName, local: LocalFindings) -> Iterator[Topic]:
    study = details.study
    yield Topic("from its code", list(code_risks(study)))
    yield from local.risks

    if study.kind.has_model:
        others = [other.study for other in studies]
        yield Topic("few samples", list(validation_minimum_risks(study)))
        yield Topic("to privacy", list(privacy_risks(study, site)))
        yield from cohort_risks(study, others)
        comparable = [other.study for other in studies if may_sum_other_sites(details, other)]
        yield Topic("warning", [repetition_warning(study, comparable)])
        yield Topic("to the result", list(result_risks(study)))
    else:
        yield from analysis_risks(details, studies)


def _work(study: Study, local: LocalFindings) -> Iterator[Topic]:
    yield Topic("task", [describe_task(study.task)])
    yield Topic("code", list(local.code_files))
    if study.kind.has_model:
        yield from table_topics(study)
        yield Topic("rounds", [_describe_rounds(study)])

    if study.validation_sites:
        names = format_names(study.validation_sites)
        yield Topic("validation only", [f"{names}: evaluating each model, never training"])
    if study.is_trial:
        yield Topic("trial", ["It is paused as soon as another study can train, until it is resumed."])
    for notice in find_key_notices(study):
        heading = "warning" if notice.rule.is_warning else "note"
        yield Topic(heading, [notice.text])


def _describe_rounds(study: Study) -> str:
    if study.is_evaluation_only:
        return "none: the sites only evaluate an existing model"

    rounds = study.rounds
    text = "until stopped" if rounds.last is None else f"at most {rounds.last}"
    if rounds.patience:
        text += f"; it ends early after {rounds.patience} without a better {rounds.watch}"
    return text


def _is_open(details: StudyDetails, site: NodeName) -> bool:
    view = details.view
    return site in view.sites and view.state != "finished" and not view.is_archived


def _commands(details: StudyDetails, site: NodeName) -> Iterator[ReviewCommand]:
    name = details.view.name
    if details.study.task.bundle:
        yield ReviewCommand(purpose="to read its code", command=f"p2pfl-node study code {name}")
    if not _is_open(details, site):
        return

    absence = details.view.sites[site].absence
    refuse = f"p2pfl-node study refuse {name}"
    if absence not in NOT_APPROVED:
        yield ReviewCommand(purpose="to withdraw this site's approval", command=refuse)
        return

    digest = short_digest(details.study.digest)
    yield ReviewCommand(purpose="to approve", command=f"p2pfl-node study approve {name}", options=f"--digest {digest}")
    if absence != "refused":
        yield ReviewCommand(purpose="to refuse", command=refuse)
