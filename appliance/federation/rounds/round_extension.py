"""The wait beyond a round's deadline for sites whose work still advances, which ``rounds.max_training_s`` limits."""

import math
from dataclasses import dataclass

from msgspec import UNSET, UnsetType

from appliance.common.ids import Monotonic, NodeName, Round, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.messages import Extension, RoundAnnouncement
from appliance.protocol.study import Study

PERCENT_STEP = 10
"""Other members see a site's progress only this coarsely, because its steps would reveal the number of its rows."""
MAX_ANNOUNCEMENT_AGE_S = 15.0
"""A leader that has stopped announcing its round no longer explains the wait."""


class WorkProgress:
    """What this site tells the leader about its running work."""

    def __init__(self) -> None:
        self._advances = 0
        self._advanced_at = -math.inf
        self._fraction_done = 0.0

    def record(self, advances: int, fraction_done: float, now: Monotonic) -> None:
        if advances != self._advances:
            self._advances = advances
            self._advanced_at = now
        self._fraction_done = fraction_done

    def is_advancing(self, study: Study, now: Monotonic) -> bool:
        """Return whether the work has advanced within a deadline. A shorter period could show the single steps."""
        if study.rounds.max_training_s is UNSET:
            return False
        return now < self._advanced_at + study.rounds.deadline_s

    def percent(self, study: Study) -> int | UnsetType:
        """Return the rounded progress; unset if it is unknown, or if differential privacy would not cover it."""
        if study.privacy.epsilon is not None or not self._fraction_done:
            return UNSET
        percent = int(100 * self._fraction_done)
        return percent - percent % PERCENT_STEP


@dataclass(slots=True)
class _Wait:
    """One study's wait in the cluster's next round.

    Attributes:
        waited_s: the time for which the round has been open with enough sites, or with an advancing one.
        ended_by: the member whose operator has ended the extension; None if nobody has.
    """

    waited_s: float = 0.0
    ended_by: NodeName | None = None


class RoundExtension:
    """Follows the announcements. Every node does, so that the limit holds under any leader, and against a lying one.

    Only a commit resets the times. A leader could otherwise stall forever, by announcing different rounds in turn.

    Attributes:
        sites: the advancing sites that the open round waits for, each with its progress in percent, if that is shared.
    """

    def __init__(self) -> None:
        self.sites: dict[NodeName, int | None] = {}
        self._round: Round = -1
        self._waits: dict[StudyName, _Wait] = {}
        self._announcement: RoundAnnouncement | None = None
        self._announcement_age_s = 0.0

    def observe(self, state: StudyState, announcement: RoundAnnouncement, elapsed_s: float) -> None:
        """Count the time since the last call, and update ``sites``. The announcement must be for the next round."""
        if announcement is self._announcement:
            self._announcement_age_s += elapsed_s
        else:
            self._announcement = announcement
            self._announcement_age_s = 0.0

        self.sites = {}
        study = state.study
        if state.state != "open" or study.rounds.max_training_s is UNSET:
            return

        wait = self._wait(study, announcement.round)
        extension = announcement.extension
        if extension or announcement.expected >= announcement.quorum:
            wait.waited_s += elapsed_s
        if not extension:
            return

        # A node that has restarted learns the time from the leader, whose word can only shorten the wait.
        wait.waited_s = max(wait.waited_s, extension.waited_s)
        wait.ended_by = wait.ended_by or extension.ended_by
        if self._announcement_age_s < MAX_ANNOUNCEMENT_AGE_S and self.left_s(study, announcement.round) > 0:
            sites = state.approvers(extension.sites)
            self.sites = {site: extension.sites[site] for site in sorted(sites) if study.includes(site)}

    def _wait(self, study: Study, round_: Round) -> _Wait:
        if round_ > self._round:
            self._round = round_
            self._waits = {}
        return self._waits.setdefault(study.name, _Wait())

    def waited_s(self, study: Study, round_: Round) -> float:
        return self._wait(study, round_).waited_s

    def left_s(self, study: Study, round_: Round) -> float:
        """Return for how much longer a round's deadline may be postponed."""
        if study.rounds.max_training_s is UNSET:
            return 0.0
        return max(0.0, study.rounds.max_training_s - self.waited_s(study, round_))

    def is_ended(self, study: Study, round_: Round) -> bool:
        """Return whether a member has ended the wait for the sites that the round can do without."""
        return self._wait(study, round_).ended_by is not None

    def end(self, study: Study, round_: Round, member: NodeName) -> bool:
        """End a round's extension at a member's request. Return False if it had been ended already."""
        wait = self._wait(study, round_)
        if wait.ended_by is not None:
            return False
        wait.ended_by = member
        return True

    def to_announce(self, study: Study, round_: Round, sites: dict[NodeName, int | None]) -> Extension | UnsetType:
        """Return the leader's statement on a round that waits for these advancing sites."""
        wait = self._wait(study, round_)
        if not sites and wait.ended_by is None:
            return UNSET
        return Extension(sites=sites, waited_s=wait.waited_s, ended_by=wait.ended_by)
