"""Postpones a round's deadline for sites that advance, or that do another study's work first.

Each node counts the time itself, so the limits hold under any leader, and against a site that lies.
"""

from typing import NamedTuple

from appliance.common.ids import Monotonic, NodeName
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_members import RoundMembers


class Extension(NamedTuple):
    """The sites for which a round's deadline is postponed.

    Attributes:
        advancing: the sites whose work advances, each with its progress in percent, if that is shared.
        queued: the sites that do another study's work first.
    """

    advancing: dict[NodeName, int | None]
    queued: frozenset[NodeName]

    @property
    def sites(self) -> frozenset[NodeName]:
        return self.queued.union(self.advancing)


def training_left_s(round_: RoundParticipation) -> float:
    """Return for how much longer a round's deadline may be postponed for sites whose work advances."""
    max_training_s = round_.plan.study.rounds.max_training_s or 0.0
    return max(0.0, max_training_s - round_.waited_s)


def find_extension(round_: RoundParticipation, membership: RoundMembers) -> Extension:
    """Return the sites that the round waits for beyond its deadline."""
    no_extension = Extension(advancing={}, queued=frozenset())
    if not round_.needs_updates:
        return no_extension

    advancing = {}
    if training_left_s(round_):
        advancing = membership.advancing_sites(round_)
    queued: frozenset[NodeName] = frozenset()
    if round_.queued and round_.queued_s < round_.max_queued_s:
        queued = membership.expected_sites(round_) & round_.queued

    extension = Extension(advancing=advancing, queued=queued)
    # The quorum may have come to need these sites since an operator ended the wait.
    if round_.ended_by is not None and can_close_without(extension, round_, membership):
        return no_extension
    return extension


def can_close_without(extension: Extension, round_: RoundParticipation, membership: RoundMembers) -> bool:
    return membership.can_close_with(round_, membership.available(round_) - extension.sites)


def extend_deadline(round_: RoundParticipation, membership: RoundMembers, elapsed_s: float, now: Monotonic) -> None:
    """Count the time since the last call, and postpone the deadline if the round waits for a site."""
    for site in round_.advancing & membership.live_members:
        round_.advancing_at[site] = now

    deadline_s = round_.plan.study.rounds.deadline_s
    extension = find_extension(round_, membership)
    if extension.queued:
        round_.queued_s += elapsed_s
        round_.postpone(now + deadline_s)  # such a site gets a whole deadline once it begins
        return
    if not training_left_s(round_):
        return

    if extension.advancing or not membership.lacks_sites(round_, counts_outside_hours=False):
        round_.waited_s += elapsed_s
    if extension.advancing and now >= round_.training_cutoff:
        round_.postpone(max(round_.deadline, now) + deadline_s)
