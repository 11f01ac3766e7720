"""Presents a proposal like a study that waits for this site's approval."""

from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.proposals.store import Proposal
from appliance.node.status.study_details import class_names
from appliance.protocol.approval_terms import ApprovalTerms
from appliance.protocol.study import Study
from appliance.sdk.views.studies import ProposalPhase, SiteView, StudyDetails, StudyView
from appliance.study_setup.study_file import render_study
from appliance.task_types.registry import task_type

_PHRASES: dict[ProposalPhase, str] = {
    "pending": "proposed, and waits for this site's approval",
    "queued": "proposed, and waits for its original",
    "starting": "proposed, and is about to start",
    "refused": "proposed, but this site has refused it",
    "failed": "proposed, but could not start",
}


def proposal_view(name: str, proposal: Proposal, site: NodeName, phase: ProposalPhase, cause: str) -> StudyView:
    """Return the state of a proposal that is listed as ``name``. ``cause`` explains the phase, and may be empty."""
    study = proposal.study
    phrase = _PHRASES[phase]
    if cause:
        phrase += f" ({escape_unprintable(cause)})"

    site_view = SiteView.missing("refused" if phase == "refused" else "approval")
    command = f"p2pfl-node study delete {name}"
    if phase == "pending":
        command = f"p2pfl-node study approve {name} --digest DIGEST"
    elif phase in ("queued", "starting"):
        site_view = SiteView("waiting")
        command = ""

    return StudyView(
        name=name,
        state="waiting",
        proposal=phase,
        text=f"is {phrase}",
        phrase=phrase,
        cause=cause,
        command=command,
        round=None,
        model=None,
        metrics=None,
        best=None,
        sites={site: site_view},
        lacks=1,
        awaits_approval=phase == "pending",
        watch=study.rounds.watch,
        better=study.rounds.monitored_metric.better,
        max_rounds=study.rounds.last,
        patience=study.rounds.patience,
        only_judges=study.is_evaluation_only,
        is_analysis=not study.kind.has_model,
        validation_only=list(study.validation_sites),
        named_sites=sorted(study.privacy.sites or ()),
    )


def proposal_details(view: StudyView, proposal: Proposal, site: NodeName) -> StudyDetails:
    study = proposal.study
    return StudyDetails(
        view=view,
        study=study,
        digest=study.digest,
        by=site,
        at=proposal.at,
        proposed_by=proposal.user,
        columns=_count_summed_columns(study),
        file=render_study(study),
        classes=class_names(study),
        initial_model=proposal.initial,
        refused_by=[site] if proposal.is_refused else [],
        terms={site: ApprovalTerms(note=proposal.note)} if proposal.note else {},
    )


def _count_summed_columns(study: Study) -> int:
    """Return the number of columns whose sums a site may have to share. Only the initial model decides whether."""
    kind = task_type(study.task)
    schema = kind.schema()
    if schema is None or not kind.has_feature_columns or study.is_evaluation_only:
        return 0

    columns = 2 * len(schema.numbers)  # each numeric feature and its logarithm
    if not schema.classes:
        columns += 1  # the target of a regression
    return columns
