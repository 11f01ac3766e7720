"""Reasons for a site's absence from a round. They form a closed set, so that no site data can leak through them."""

from collections.abc import Collection, Mapping
from typing import Literal

from appliance.common.ids import NodeName

Absence = Literal[
    "down",
    "stopped",
    "unreachable",
    "disk",
    "storage",
    "trainer",
    "task",
    "approval",
    "privacy",
    "hours",
    "late",
    "repeated",
    "no-step",
]
SiteAbsence = Literal[Absence, "refused", "restoring"]
"""The reasons in a status. ``refused`` refines ``approval``, and ``restoring`` is a demoted member that is up."""
OFFLINE_REASONS: tuple[Absence, ...] = ("down", "stopped")
"""Absence reasons that end as soon as the node is reachable again."""
NOT_READY_REASONS: tuple[Absence, ...] = ("task", "privacy")
"""Absence reasons of a site that can't run a study. No round waits for it, unless the round can't close otherwise."""
PLANNED_ABSENCES: tuple[SiteAbsence, ...] = ("hours", "repeated", "refused")
"""Reasons for an intentional absence. They are displayed, but not reported as problems."""

# These texts must stay byte for byte: they become part of a finished study's state
# (``appliance.federation.studies``), and nodes of different releases compare the hashes of their snapshots.
ABSENCE_TEXTS: dict[Absence, str] = {
    "down": "down",
    "stopped": "stopped by its operator",
    "unreachable": "its mesh port can't be reached",
    "disk": "its disk is full",
    "storage": "its disk can't be used",
    "trainer": "its trainer does not run",
    "task": "its task failed",
    "approval": "it has not approved the study",
    "privacy": "its privacy budget is spent",
    "hours": "outside its training hours",
    "late": "it did not finish in time",
    "repeated": "it was not in the first sum on this model",
    "no-step": "its training took no step",
}
STUDY_REFUSED_TEXT = "it has refused the study"
SITE_ABSENCE_TEXTS: dict[SiteAbsence, str] = {
    **dict(ABSENCE_TEXTS.items()),
    "refused": STUDY_REFUSED_TEXT,
    "restoring": "it is catching up after a restore",
}


def format_participation(members: int, updates: int, absent: Mapping[NodeName, SiteAbsence]) -> str:
    """Return a summary such as "5 members, 4 updates: missing node4 (its disk is full)".

    Rejected and lost updates are only counted: updates are anonymous, so their senders are unknown.
    """
    members_noun = "member" if members == 1 else "members"
    updates_noun = "update" if updates == 1 else "updates"
    text = f"{members} {members_noun}, {updates} {updates_noun}"

    if absent:
        missing = [f"{node} ({SITE_ABSENCE_TEXTS[reason]})" for node, reason in sorted(absent.items())]
        text += ": missing " + ", ".join(missing)

    unaccounted = members - updates - len(absent)
    if unaccounted > 0:
        separator = ", and" if absent else ":"
        text += f"{separator} {unaccounted} rejected or lost in transit"
    return text


def format_training_progress(expected: int, training: Collection[NodeName], kind: str = "train") -> str:
    """Return a summary such as "4 of 5 have finished training, not yet node3".

    ``training`` holds the sites that have not finished yet. ``kind`` is a ``RoundKind``.
    """
    if kind == "judge":
        action = "evaluated the model"
    elif kind == "analyze":
        action = "computed their part"
    else:
        action = "finished training"

    finished = expected - len(training)
    text = f"{finished} of {expected} have {action}"
    if training:
        text += f", not yet {format_names(training)}"
    return text


def format_names(nodes: Collection[NodeName], conjunction: str = "and") -> str:
    """Return the sorted names as a list in prose, such as "node1, node2 and node3"."""
    *others, last = sorted(nodes)
    if not others:
        return last
    return f"{', '.join(others)} {conjunction} {last}"


def format_any_of(nodes: Collection[NodeName], needed: int) -> str:
    """Return a text such as "2 of node1, node2 and node3", or only the names if all of them are needed."""
    if needed >= len(nodes):
        return format_names(nodes)
    if needed == 1:
        return f"one of {format_names(nodes)}"
    return f"{needed} of {format_names(nodes)}"
