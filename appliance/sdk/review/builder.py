"""Builds a study's review. It reads no file, and runs none of the study's code."""

from collections.abc import Iterable, Iterator

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, short_digest
from appliance.common.invisible_characters import escape_invisible
from appliance.protocol.amendment_rules import find_change_error
from appliance.protocol.study import Study
from appliance.sdk.amendments import find_previous
from appliance.sdk.review.analysis import analysis_risks, shared_totals
from appliance.sdk.review.changes import describe_changes, describe_effect
from appliance.sdk.review.code import code_risks, describe_failure, describe_packages, describe_task, script_rules
from appliance.sdk.review.cohort import cohort_risks, table_topics
from appliance.sdk.review.exposure import exposure_risks
from appliance.sdk.review.findings import LocalFindings, public_findings
from appliance.sdk.review.risks import privacy_risks, result_risks, validation_minimum_risks
from appliance.sdk.review.shared_data import shared_data
from appliance.sdk.review.sites import NOT_APPROVED, describe_decision, find_decision, site_topics
from appliance.sdk.review.summary import shorten, summarize
from appliance.sdk.views.review import UNUSUAL_HEADING, ReviewCommand, ReviewSection, SectionKey, StudyReview, Topic
from appliance.sdk.views.studies import StudyDetails
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import render_study

_HOUR_S = 3600


def build_review(
    details: StudyDetails, studies: list[StudyDetails], site: NodeName, local: LocalFindings | None = None
) -> StudyReview:
    """Return the review of a study for a site. Without ``local``, it has only what the console shows.

    The settings and the digest are computed from ``details.study``, so that a compromised node can't make a command
    display one study and get another approved.
    """
    if local is None:
        local = public_findings(details)

    summary = summarize(details, site, local)
    sections = [
        _section("overview", "Study", _overview(details, summary, local)),
        _section("shared", "What leaves this site", _shared(details, site)),
        _section("risks", "Risks", _risks(details, studies, site, local)),
        _section("work", "What the study does", _work(details.study, site, local)),
        _section("readiness", "Whether this site can run it", local.readiness),
        _section("sites", "Decisions and participation", site_topics(details, studies)),
    ]
    return StudyReview(
        site=site,
        state=escape_invisible(details.view.text),
        decision=escape_invisible(describe_decision(details, site)),
        digest=details.study.digest,
        settings=render_study(details.study),
        summary=_escape(map(shorten, summary)),
        sections=[section for section in sections if section.topics],
        commands=list(_commands(details, site)),
        is_open=_is_open(details, site),
        changes=_escape(_changes(details, site)),
    )


def _changes(details: StudyDetails, site: NodeName) -> Iterator[Topic]:
    """Yield what a pending amendment changes, also for a site that it removes."""
    pending = details.view.amendment
    if details.amended is None or pending is None:
        return

    current = find_previous(details) if details.is_amendment else details.study
    if current is None:
        return
    yield Topic("amendment", [f"Proposed by {pending.by}: {pending.text}."])
    yield from describe_changes(current, details.amended)
    if error := find_change_error(current, details.amended):
        yield Topic(UNUSUAL_HEADING, [f"It changes more than an amendment may: {error}."])
        return

    effect = [describe_effect(current, details.amended)]
    if details.is_amendment and not current.includes(site):
        effect.append("This site is new to the study, so review all of it.")
    yield Topic("effect", effect)


def _section(key: SectionKey, title: str, topics: Iterable[Topic]) -> ReviewSection:
    return ReviewSection(key=key, title=title, topics=_escape(topics))


def _escape(topics: Iterable[Topic]) -> list[Topic]:
    """Return the topics that have any text. Every text is escaped here, because any may quote a peer."""
    escaped = []
    for topic in topics:
        texts = [escape_invisible(text) for text in topic.texts if text]
        if texts:
            escaped.append(Topic(topic.heading, texts))
    return escaped


def _overview(details: StudyDetails, summary: list[Topic], local: LocalFindings) -> Iterator[Topic]:
    yield from (topic for topic in summary if shorten(topic) != topic)

    originals = {terms.variant_of.study for terms in details.terms.values() if terms.variant_of is not None}
    yield Topic("variant of", sorted(originals))
    yield Topic("task", [describe_task(details.study.task)])
    yield Topic("packages", list(describe_packages(details.study.task)))
    if local.data_location:
        yield Topic("data", [f"{details.study.task.data}, at this site: {local.data_location}"])
    if local.validation_location:
        yield Topic("held_out", [local.validation_location])


def _shared(details: StudyDetails, site: NodeName) -> Iterator[Topic]:
    if not details.study.task.is_built_in:
        yield Topic("its code", ["It can send anything, even rows. The following holds only if it is honest."])
    if details.view.proposal:
        text = "All members get the study's settings, with any values that they list, its code and any initial model."
        yield Topic("at its start", [text])
    if details.study.kind.has_model:
        yield from shared_data(details, site)
    else:
        yield from shared_totals(details)
    yield Topic("if it fails", list(describe_failure(details.study)))


def _risks(details: StudyDetails, studies: list[StudyDetails], site: NodeName, local: LocalFindings) -> Iterator[Topic]:
    study = details.study
    yield Topic("repeated sum", list(exposure_risks(details, site)))
    yield Topic("from its code", list(code_risks(study)))
    yield Topic("script's rules", list(script_rules(study)))
    yield from local.risks

    if study.kind.has_model:
        others = [other.study for other in studies]
        yield Topic("few samples", list(validation_minimum_risks(study)))
        yield Topic("to privacy", list(privacy_risks(study, site)))
        yield from cohort_risks(study, others)
        yield Topic("to the result", list(result_risks(study)))
        yield Topic("of delay", [_describe_delay(study)])
    else:
        yield from analysis_risks(details, studies)


def _work(study: Study, site: NodeName, local: LocalFindings) -> Iterator[Topic]:
    yield Topic("code", list(local.code_files))
    if study.kind.has_model:
        yield from table_topics(study, site)
        yield Topic("rounds", [_describe_rounds(study)])

    if study.validation_sites:
        names = format_names(study.validation_sites)
        yield Topic("validation only", [f"{names}: evaluating each model, never training"])
    if study.is_trial:
        yield Topic("trial", ["It is paused as soon as another study can train, until it is resumed."])
    for notice in find_key_notices(study):
        heading = "warning" if notice.rule.is_warning else "note"
        yield Topic(heading, [notice.text])


def _describe_delay(study: Study) -> str:
    """Describe for how long one site can hold up the cluster; empty if only the deadline applies."""
    rounds = study.rounds
    if not rounds.max_training_s:
        return ""

    bound = f"{rounds.longest_wait_s:g} s"
    if rounds.longest_wait_s >= _HOUR_S:
        bound = f"{rounds.longest_wait_s / _HOUR_S:.1f} hours"
    return (
        f"In each round, a slow or lying site can hold up this study, and others at that site, for {bound}. "
        "Any member can end that wait with study end-wait, unless the round needs that site."
    )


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
    is_asked = site in view.sites or details.exposure is not None
    return is_asked and view.state != "finished" and not view.is_archived


def _prepare_commands(details: StudyDetails) -> Iterator[ReviewCommand]:
    task = details.study.task
    if not task.bundle or not (task.requirements or task.packages or task.files):
        return

    options = f"--digest {short_digest(details.study.digest)}"
    if task.files:
        options += " --weights DIR"
    yield ReviewCommand(
        purpose="to install its packages or pinned files, if needed, and try its code",
        command=f"p2pfl-node study prepare {details.view.name}",
        options=options,
    )


def _commands(details: StudyDetails, site: NodeName) -> Iterator[ReviewCommand]:
    name = details.view.name
    if details.study.task.bundle:
        yield ReviewCommand(purpose="to read its code", command=f"p2pfl-node study code {name}")

    refuse = f"p2pfl-node study refuse {name}"
    if details.is_amendment:
        refuse += " --amendment"
    withdrawal = ReviewCommand(purpose="to withdraw this site's approval", command=refuse)
    if not _is_open(details, site):
        if find_decision(details, site) == "approved":  # an approval outlasts its study
            yield withdrawal
        return

    site_view = details.view.sites.get(site)
    absence = None if site_view is None else site_view.absence
    if site_view is not None and absence != "refused":
        yield from _prepare_commands(details)  # first, because a proposal's approval already runs its code

    if absence not in NOT_APPROVED and details.exposure is None:
        yield withdrawal
        return

    digest = short_digest(details.study.digest)
    yield ReviewCommand(purpose="to approve", command=f"p2pfl-node study approve {name}", options=f"--digest {digest}")
    if absence != "refused":
        yield ReviewCommand(purpose="to refuse", command=refuse)
