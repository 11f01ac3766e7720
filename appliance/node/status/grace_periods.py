"""Estimates what remains of the grace periods of the sites whose nodes are down."""

from datetime import datetime

from appliance.common.absence_reasons import OFFLINE_REASONS
from appliance.common.ids import NodeName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState


def estimate_grace_left_s(core: NodeCore, state: StudyState, wall_now: datetime) -> dict[NodeName, float]:
    """Return the value of ``StudyView.grace_left_s``. The leader announces who is down, but not since when."""
    study = state.study
    announcement = core.participant.round_announcement
    if announcement is None or announcement.study != study.name:
        return {}
    if state.state != "open" or study.is_evaluation_only:  # an evaluation waits until its deadline
        return {}

    remaining = {}
    for site, offline_s in core.aggregator.membership.offline_durations().items():
        is_announced = announcement.absent.get(site) in OFFLINE_REASONS
        takes_part = study.includes(site) and state.approvals.get(site, False)
        left_s = study.rounds.grace_period_s - offline_s
        if not is_announced or not takes_part or left_s <= 0:
            continue
        if not _has_missed_round(state, site, since=wall_now.timestamp() - offline_s):
            remaining[site] = left_s
    return remaining


def _has_missed_round(state: StudyState, site: NodeName, since: float) -> bool:
    """Return whether a round has closed without the site since this wall time, which ends its grace period."""
    head = state.lineage.head
    return head is not None and site in head.absent and head.committed_at >= since
