"""A site's part in an amendment: proposing it, withdrawing it, and finding what its operator decides on."""

import time
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import ROUND_IS_OPEN, OperatorError
from appliance.common.ids import NodeName
from appliance.config.config import load
from appliance.consent.approvals import Approvals, current_user
from appliance.protocol.approval_terms import ApprovalTerms
from appliance.protocol.bundle import Bundle
from appliance.protocol.operator_requests import SetAmendment
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.amendments import AmendmentView
from appliance.sdk.views.studies import SiteView, StudyDetails
from appliance.study_setup.study_file import render_study

_ROUND_END_TIMEOUT_S = 60.0
_RETRY_INTERVAL_S = 0.3


def approve_and_propose(file: Path, amended: Study, bundle: Bundle | None) -> None:
    """Approve an amendment at this site, and propose it to the others. Raises OperatorError."""
    config = load(file)
    Approvals.of_node(file, config.studies).add(amended, current_user())
    NodeApi(config.state).amend_study(amended, bundle)


def withdraw(api: NodeApi, details: StudyDetails) -> None:
    """Withdraw a study's pending amendment, or else the one that took effect last. Raises OperatorError."""
    withdrawn = details.amended or details.study
    request = SetAmendment(name=withdrawn.name, digest=withdrawn.digest, to="withdraw")
    deadline = time.monotonic() + _ROUND_END_TIMEOUT_S
    while True:
        try:
            api.submit_request(request)
        except OperatorError as error:
            if error.kind != ROUND_IS_OPEN or time.monotonic() >= deadline:
                raise
            time.sleep(_RETRY_INTERVAL_S)
        else:
            return


def find_decision_subject(details: StudyDetails, site: NodeName, digest: str = "") -> StudyDetails:
    """Return what a site reviews, prepares and approves under a study's name: its pending amendment, or else itself.

    ``digest`` may begin the digest of either. A request to agree to a repeated sum is about the study itself.
    """
    amended = details.amended
    if amended is None or details.view.is_archived:
        return details

    digits = digest.removeprefix("sha256:")
    if digits and amended.digest.startswith(f"sha256:{digits}"):
        return as_amendment(details)
    if digits and details.study.digest.startswith(f"sha256:{digits}"):
        return details
    if details.exposure is not None or not amended.includes(site):
        return details
    return as_amendment(details)


def as_amendment(details: StudyDetails) -> StudyDetails:
    """Return a study's details with the settings and the decisions of its pending amendment. Raises OperatorError."""
    amended = details.amended
    pending = details.view.amendment
    if amended is None or pending is None:
        raise OperatorError(f"the study {details.view.name} has no pending amendment")

    sites = amended.privacy.sites or details.view.sites
    view = replace(
        details.view,
        state="waiting",
        sites={site: _describe_site(pending, site) for site in sorted(sites)},
        named_sites=sorted(amended.privacy.sites or ()),
        validation_only=sorted(amended.validation_sites),
        undecided=pending.undecided,
        max_rounds=amended.rounds.last,
        exposures=[],
    )
    return replace(
        details,
        view=view,
        study=amended,
        digest=amended.digest,
        file=render_study(amended),
        by=pending.by,
        at=pending.at,
        approved_by=pending.approved_by,
        refused_by=pending.refused_by,
        terms={site: ApprovalTerms(note=note) for site, note in pending.notes.items()},
        exposure=None,
    )


def _describe_site(pending: AmendmentView, site: NodeName) -> SiteView:
    if site in pending.approved_by:
        return SiteView(state="waiting")
    return SiteView.missing("refused" if site in pending.refused_by else "approval")


def find_previous(details: StudyDetails) -> Study | None:
    """Return the settings that ``details.study`` amends; None if it amends none.

    They are found by their digest, so a compromised node can't show another difference than the one that is approved.
    """
    amends = details.study.amends
    if not amends:
        return None

    for revision in details.revisions:
        if revision.study.digest == amends.previous:
            return revision.study
    raise OperatorError(f"the node does not have the settings that revision {amends.revision} replaces")
