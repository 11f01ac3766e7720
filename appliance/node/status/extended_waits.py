"""Describes a round's wait for the sites whose work still advances, or that do another study's work first."""

from appliance.common.absence_reasons import format_names
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.round_deadlines import can_close_without, find_extension, training_left_s
from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import format_duration
from appliance.node.status.site_views import find_other_work
from appliance.sdk.views.studies import ExtendedWaitView

MIN_SHOWN_WAIT_S = 60.0
"""A shorter wait is shown only if it exceeds the deadline."""


def extended_wait_view(core: NodeCore, state: StudyState) -> ExtendedWaitView | None:
    """Return the value of ``StudyView.extended_wait``."""
    study = state.study
    round_ = core.board.rounds.get(study.name)
    if round_ is None:
        return None
    extension = find_extension(round_, core.membership)
    waited_s = round_.waited_s + round_.queued_s
    if not extension.sites or waited_s < min(MIN_SHOWN_WAIT_S, study.rounds.deadline_s):
        return None

    left_s = training_left_s(round_) + study.rounds.deadline_s
    if extension.queued:
        left_s += round_.max_queued_s - round_.queued_s

    percents = {site: extension.advancing.get(site) for site in sorted(extension.sites)}
    names = []
    for site, percent in percents.items():
        if other := find_other_work(core, round_, site):
            names.append(f"{site} (busy with {other})")
        else:
            names.append(site if percent is None else f"{site} ({percent} %)")
    waited = f"The round has waited {format_duration(waited_s)} for {format_names(names)}"

    if can_close_without(extension, round_, core.membership):
        text = f"{waited}, and waits at most {format_duration(left_s)} more."
        command = f"p2pfl-node study end-wait {study.name}"
        advice = f"To end the wait: {command}"
    else:  # such a round gets one deadline after another, so the wait has no bound
        text = f"{waited}. It can't close without {format_names(extension.sites)}."
        command = ""
        advice = ""
    return ExtendedWaitView(sites=percents, waited_s=waited_s, left_s=left_s, text=text, advice=advice, command=command)
