"""Describes a round's wait for the sites whose work still advances."""

from appliance.common.absence_reasons import format_names
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.round_deadlines import can_close_without, find_extension, training_left_s
from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import format_duration, pause_command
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
    if not extension.advancing:
        return None

    waited_s = round_.waited_s
    if waited_s < min(MIN_SHOWN_WAIT_S, study.rounds.deadline_s):
        return None

    left_s = training_left_s(round_) + study.rounds.deadline_s
    names = [site if percent is None else f"{site} ({percent} %)" for site, percent in extension.advancing.items()]
    waited = f"The round has waited {format_duration(waited_s)} for {format_names(names)}"
    text = f"{waited}, and waits at most {format_duration(left_s)} more."
    command = f"p2pfl-node study end-wait {study.name}"
    advice = f"To end the wait: {command}"
    if not can_close_without(extension, round_, core.membership):
        # Such a round is opened again at its deadline, so the wait has no bound.
        text = f"{waited}. It can't close without {format_names(extension.advancing)}."
        command = pause_command([study.name])
        advice = f"To let other studies train: {command}"
        controlling_sites = state.controlling_sites(core.aggregator.membership.sites)
        if core.node not in controlling_sites:
            advice = (
                f"This site can't end the wait. Ask one of {', '.join(sorted(controlling_sites))} to run: {command}"
            )
            command = ""

    return ExtendedWaitView(
        sites=extension.advancing,
        waited_s=waited_s,
        left_s=left_s,
        text=text,
        advice=advice,
        command=command,
    )
