"""Which sites train a finished study's script by themselves (``privacy.site_gains``), and for which of its ends."""

from appliance.common.ids import Digest, NodeName, compute_digest
from appliance.federation.studies.state import StudyState


def find_ending(state: StudyState) -> Digest | None:
    """Return ``GainRecord.ending``; None unless the study shares its sites' gains, has trained, and has finished."""
    head = state.lineage.head
    if not state.study.privacy.shares_site_gains or state.state != "finished":
        return None
    if head is None or not state.study.kind.has_model or not state.trained_rounds:
        return None
    return compute_digest(f"{state.start} {state.digest} {head.digest} {state.trained_rounds}".encode())


def is_training_site(state: StudyState, site: NodeName) -> bool:
    """Return whether a study has a site's approval, and lets that site train."""
    study = state.study
    return state.approvals.get(site, False) and study.includes(site) and study.trains_at(site)
