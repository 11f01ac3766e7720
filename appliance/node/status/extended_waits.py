"""Describes a round's wait for the sites whose work still advances."""

from appliance.common.absence_reasons import format_names
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import format_duration
from appliance.sdk.views.studies import ExtendedWaitView

MIN_SHOWN_WAIT_S = 60.0
"""A shorter wait is shown only if it exceeds the deadline."""


def extended_wait_view(core: NodeCore, state: StudyState) -> ExtendedWaitView | None:
    """Return the value of ``StudyView.extended_wait``."""
    study = state.study
    extension = core.scheduler.extension
    announcement = core.participant.round_announcement
    if announcement is None or announcement.study != study.name or not extension.sites:
        return None

    round_ = core.studies.next_round
    waited_s = extension.waited_s(study, round_)
    if waited_s < min(MIN_SHOWN_WAIT_S, study.rounds.deadline_s):
        return None

    left_s = extension.left_s(study, round_) + study.rounds.deadline_s
    names = [site if percent is None else f"{site} ({percent} %)" for site, percent in extension.sites.items()]
    text = (
        f"The round has waited {format_duration(waited_s)} for {format_names(names)}, "
        f"and waits at most {format_duration(left_s)} more."
    )
    return ExtendedWaitView(
        sites=extension.sites,
        waited_s=waited_s,
        left_s=left_s,
        text=text,
        command=f"p2pfl-node study end-wait {study.name}",
    )
