"""Detects studies that commit nothing for longer than their settings explain, whatever the cause. Does no I/O."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.node.status.stall_detection import is_transferring, max_transfer_s
from appliance.protocol.settings import Rounds
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StallView, StudyView

MARGIN_S = 15.0
"""Allows for elections, key generation and transfers if a study's deadline is very short."""


def stall_limit_s(rounds: Rounds) -> float:
    """Return the longest time between two commits that the settings explain.

    A round may use one deadline to collect the updates, and another to unmask their sum.
    """
    return rounds.interval_s + 2 * rounds.deadline_s + MARGIN_S


@dataclass(slots=True)
class _Wait:
    """One study's wait for its next commit.

    Attributes:
        commit: identifies the study's latest model or sum.
        elapsed_s: the time in which the study could have trained.
        transfer_s: the part of ``elapsed_s`` in which sites were receiving data.
        training, finished: the sites that were seen in these states.
        training_s: for each site, the time for which it has been training since it last finished.
        waits_for: the sites that hold up the study.
    """

    commit: object
    elapsed_s: float = 0.0
    transfer_s: float = 0.0
    training: set[NodeName] = field(default_factory=set)
    finished: set[NodeName] = field(default_factory=set)
    training_s: dict[NodeName, float] = field(default_factory=dict)
    waits_for: list[NodeName] = field(default_factory=list)


class StudyStallDetector:
    """Times each study that has its approvals, and waits for no other study to end.

    Attributes:
        stalls: the studies that were stalled at the last observation.
    """

    def __init__(self, now: Monotonic) -> None:
        self._observed_at = now
        self._waits: dict[StudyName, _Wait] = {}
        self.stalls: dict[StudyName, StallView] = {}

    def observe(
        self,
        status: Status,
        settings: Mapping[StudyName, Rounds],
        now: Monotonic,
        postponed: Collection[StudyName] = (),
    ) -> None:
        """Advance the timers by the time since the last observation, and update ``stalls``.

        Args:
            postponed: the studies whose deadlines are being postponed. This time does not count for them.
        """
        elapsed_s = now - self._observed_at
        self._observed_at = now
        previous_waits = self._waits
        self._waits = {}
        self.stalls = {}

        for study in status.studies:
            if not study.is_due:
                continue

            rounds = settings[study.name]
            commit = _commit_key(study)
            wait = previous_waits.get(study.name)
            can_advance = status.leader is not None and study.name not in postponed and _is_within_hours(status, study)
            counted_s = elapsed_s if can_advance else 0.0
            if wait is None or wait.commit != commit:
                wait = _Wait(commit)
            else:
                wait.elapsed_s += counted_s
                if is_transferring(status):
                    wait.transfer_s += counted_s

            limit_s = stall_limit_s(rounds)
            if study.state == "training":
                _update_awaited_sites(wait, status, study, counted_s, limit_s)
            self._waits[study.name] = wait

            transfer_allowance_s = min(wait.transfer_s, max_transfer_s(status, rounds))
            if wait.elapsed_s > limit_s + transfer_allowance_s:
                self.stalls[study.name] = StallView(since_s=wait.elapsed_s, waits_for=wait.waits_for)


def _commit_key(study: StudyView) -> object:
    """Return a value that changes whenever the study commits a model or a sum."""
    if study.model is None:
        return study.sums
    return study.sums, study.model.version, study.model.digest


def _eligible_sites(status: Status, study: StudyView) -> set[NodeName]:
    if study.cohort is not None:
        return set(study.cohort)
    trainers = study.training_sites(status.site_names)
    return trainers.difference(study.absent_sites("refused"))


def _sites_needed(study: StudyView) -> int:
    if study.cohort is None:
        return study.needs
    return max(study.needs, len(study.cohort))


def _is_within_hours(status: Status, study: StudyView) -> bool:
    """Return False if the study must wait for the training hours of some sites."""
    eligible = _eligible_sites(status, study)
    resting = {node for node, site in status.sites.items() if site.absence == "hours"} & eligible
    if not resting:
        return True

    undecided = set(study.absent_sites("approval"))
    available = eligible - resting - undecided
    return len(available) >= _sites_needed(study)


def _update_awaited_sites(wait: _Wait, status: Status, study: StudyView, elapsed_s: float, limit_s: float) -> None:
    """Update the sites that the study waits for. If enough other sites are available, no site is blamed."""
    sites = _eligible_sites(status, study) & study.sites.keys()
    missing = set()
    for site in sites:
        state = study.sites[site].state
        if state == "missing":
            missing.add(site)
        elif state == "training":
            wait.training.add(site)
            wait.training_s[site] = wait.training_s.get(site, 0.0) + elapsed_s
        elif state == "finished":
            wait.finished.add(site)
            wait.training_s[site] = 0.0

    # A site that finished an earlier attempt at the round may be unable to finish the later ones.
    overdue = {site for site, seconds in wait.training_s.items() if seconds > limit_s}
    wait.finished -= missing | overdue

    unfinished = (wait.training - wait.finished) & sites
    awaited = missing | unfinished
    has_too_few_others = len(sites) - len(awaited) < _sites_needed(study)
    wait.waits_for = sorted(awaited) if has_too_few_others else []
