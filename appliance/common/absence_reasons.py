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
]
SiteAbsence = Literal[Absence, "refused", "restoring"]
"""The reasons in a status. ``refused`` refines ``approval``, and ``restoring`` is a demoted member that is up."""
OFFLINE_REASONS: tuple[Absence, ...] = ("down", "stopped")
"""Absence reasons that end as soon as the node is reachable again."""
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
    text = f"{members} member{'' if members == 1 else 's'}, {updates} update{'' if updates == 1 else 's'}"
    if absent:
        text += ": missing " + ", ".join(f"{node} ({SITE_ABSENCE_TEXTS[why]})" for node, why in sorted(absent.items()))
    unaccounted = members - updates - len(absent)
    if unaccounted > 0:
        text += f"{', and' if absent else ':'} {unaccounted} rejected or lost in transit"
    return text


def format_training_progress(expected: int, training: Collection[NodeName], kind: str = "train") -> str:
    """Return a summary such as "4 of 5 have finished training, not yet node3".

    ``training`` holds the sites that have not finished yet. ``kind`` is a ``RoundKind``.
    """
    done = {"judge": "evaluated the model", "analyze": "computed their part"}.get(kind, "finished training")
    text = f"{expected - len(training)} of {expected} have {done}"
    return f"{text}, not yet {format_names(training)}" if training else text


def format_names(nodes: Collection[NodeName], conjunction: str = "and") -> str:
    """Return the sorted names as a list in prose, such as "node1, node2 and node3"."""
    *first, last = sorted(nodes)
    return f"{', '.join(first)} {conjunction} {last}" if first else last


def format_any_of(nodes: Collection[NodeName], needed: int) -> str:
    """Return a text such as "2 of node1, node2 and node3", or only the names if all of them are needed."""
    if needed >= len(nodes):
        return format_names(nodes)
    return f"{'one' if needed == 1 else needed} of {format_names(nodes)}"
