"""Builds the views of a study's pending amendment, and of its revisions."""

from appliance.common.absence_reasons import format_names
from appliance.federation.studies.amendments import missing_approvals
from appliance.federation.studies.revisions import Amendment
from appliance.federation.studies.state import StudyState
from appliance.node.status.revision_history import find_refusing_sites
from appliance.node.status.revision_sites import find_trained_sites
from appliance.sdk.views.amendments import AmendmentView, RevisionView


def amendment_view(state: StudyState) -> AmendmentView | None:
    pending = state.amendment
    if pending is None:
        return None

    lacks = missing_approvals(state, pending)
    refusing = [site for site, approves in pending.approvals.items() if not approves and pending.study.includes(site)]
    return AmendmentView(
        revision=pending.study.revision,
        digest=pending.study.digest,
        by=pending.by,
        at=pending.at,
        approved_by=sorted(pending.approvers),
        refused_by=sorted(refusing),
        undecided=list(pending.undecided),
        lacks=lacks,
        notes=pending.notes,
        text=f"revision {pending.study.revision} {_describe_state(pending, refusing, lacks)}",
    )


def _describe_state(pending: Amendment, refusing: list[str], lacks: int) -> str:
    can_be_approved = lacks <= len(pending.study.training_sites(pending.undecided))
    if not can_be_approved and refusing:
        return f"can't take effect, because too few sites remain without {format_names(refusing)}"
    if not can_be_approved:
        return "can't take effect, because it has too few sites"
    if pending.undecided:
        return f"waits for the decision of {format_names(pending.undecided)}"
    return "is approved, and takes effect after this round"


def revision_views(state: StudyState) -> list[RevisionView]:
    """Return a study's revisions, oldest first. A study that was never amended has one."""
    revisions = state.revisions
    last_rounds = [*(revision.trained_rounds for revision in revisions[1:]), state.trained_rounds]
    trained_sites = find_trained_sites(state)

    views = []
    for index, revision in enumerate(revisions):
        view = RevisionView(
            number=index + 1,
            study=revision.study,
            digest=revision.study.digest,
            by=revision.by,
            at=revision.at,
            base_version=revision.base_version,
            first_round=revision.trained_rounds + 1,
            last_round=last_rounds[index],
            is_withdrawal=revision.is_withdrawal,
            refused_by=find_refusing_sites(state, index + 1),
            trained_sites=trained_sites[index],
        )
        views.append(view)
    return views
