"""What the trainer must know about amendments, to keep a study's state for as long as the study may continue."""

from collections.abc import Mapping

from appliance.common.ids import Digest, NodeName, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.amendment_rules import find_unamendable_error


def may_continue(state: StudyState, site: NodeName) -> bool:
    """Return whether an amendment, or its withdrawal, may let a site train again.

    A refusal of the study extends to its earlier revisions, and the refusal of an amendment does not.
    """
    if find_unamendable_error(state.study):
        return False
    if state.approvals.get(site) is not False:
        return True
    return any(revision.approvals.get(site) for revision in state.revisions[:-1])


def list_revisions(studies: Mapping[StudyName, StudyState]) -> dict[StudyName, tuple[Digest, ...]]:
    """Return ``IdlePolicy.revisions``."""
    amended = {name: state for name, state in studies.items() if state.study.amends}
    return {name: tuple(revision.study.digest for revision in state.revisions) for name, state in amended.items()}
