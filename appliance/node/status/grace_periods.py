"""What remains of the grace periods of the sites whose nodes are down."""

from appliance.common.ids import NodeName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState


def find_grace_left_s(core: NodeCore, state: StudyState) -> dict[NodeName, float]:
    """Return the value of ``StudyView.grace_left_s``."""
    round_ = core.board.rounds.get(state.study.name)
    if round_ is None or core.leader is None or core.membership.now < round_.begins_at:
        return {}
    if state.study.is_evaluation_only:  # an evaluation waits until its deadline
        return {}

    returning = core.membership.returning_sites(round_)
    remaining = core.membership.grace_left_s(round_)
    return {site: remaining[site] for site in sorted(returning & remaining.keys())}
