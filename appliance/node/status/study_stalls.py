"""Detects studies that commit nothing for longer than their settings explain, whatever the cause. Does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.federation.rounds.participation import STALL_TIMEOUT_S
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
        model: identifies its latest model.
        elapsed_s: the time in which it could have trained.
        transfer_s: the part of that in which sites were receiving data.
        training, finished: the sites that were seen in these states.
        training_s: for each site, the time for which it has been training since it last finished.
    """

    model: object
    elapsed_s: float = 0.0
    transfer_s: float = 0.0
    is_passed_over: bool = False
    training: set[NodeName] = field(default_factory=set)
    finished: set[NodeName] = field(default_factory=set)
    training_s: dict[NodeName, float] = field(default_factory=dict)
    waits_for: list[NodeName] = field(default_factory=list)


class StudyStallDetector:
    """Times the study whose turn it is, and those that lost their turn without a commit. A queued study is not timed.

    Attributes:
        stalls: the studies that were stalled at the last observation.
    """

    def __init__(self, now: Monotonic) -> None:
        self._observed_at = now
        self._waits: dict[StudyName, _Wait] = {}
        self.stalls: dict[StudyName, StallView] = {}

    def observe(self, status: Status, settings: Mapping[StudyName, Rounds], now: Monotonic) -> None:
        """Update ``stalls``."""
        elapsed_s, self._observed_at = now - self._observed_at, now
        runnable = [study for study in status.studies if study.state in ("training", "waiting") and not study.lacks]
        due = next((study for study in runnable if study.state == "training"), runnable[0] if runnable else None)
        previous, self._waits, self.stalls = self._waits, {}, {}
        for study in runnable:
            rounds = settings[study.name]
            model = study.sums, study.model and (study.model.version, study.model.digest)
            wait = previous.get(study.name)
            if wait is None or wait.model != model:
                wait = _Wait(model)
            elif status.leader is not None and _is_within_hours(status, study) and not _yields(study, due):
                wait.elapsed_s += elapsed_s
                wait.transfer_s += elapsed_s if study is due and is_transferring(status) else 0.0
            wait.is_passed_over = study is not due
            # The leader gives up on a study only after this time. A shorter turn was a transition between studies.
            if wait.is_passed_over and wait.elapsed_s < min(STALL_TIMEOUT_S, rounds.deadline_s) / 2:
                continue
            if study.state == "training":
                _record_sites(wait, status, study, elapsed_s, stall_limit_s(rounds))
            self._waits[study.name] = wait
            if wait.elapsed_s > stall_limit_s(rounds) + min(wait.transfer_s, max_transfer_s(status, rounds)):
                self.stalls[study.name] = StallView(wait.elapsed_s, wait.waits_for, wait.is_passed_over)


def _yields(study: StudyView, due: StudyView | None) -> bool:
    """Return whether a training waits for an analysis, which comes first however long it takes."""
    return due is not None and due.kind.runs_between_rounds and not study.kind.runs_between_rounds


def _eligible_sites(status: Status, study: StudyView) -> set[NodeName]:
    if study.cohort is not None:
        return set(study.cohort)
    return study.training_sites(status.site_names).difference(study.absent_sites("refused"))


def _sites_needed(study: StudyView) -> int:
    return study.needs if study.cohort is None else max(study.needs, len(study.cohort))


def _is_within_hours(status: Status, study: StudyView) -> bool:
    """Return False if the study must wait for the training hours of some sites."""
    eligible = _eligible_sites(status, study)
    resting = {node for node, site in status.sites.items() if site.absence == "hours"} & eligible
    undecided = set(study.absent_sites("approval"))
    return not resting or len(eligible - resting - undecided) >= _sites_needed(study)


def _record_sites(wait: _Wait, status: Status, study: StudyView, elapsed_s: float, limit_s: float) -> None:
    """Update the sites that the study waits for: none if enough have finished, since the cause is then another."""
    states = {node: study.sites[node].state for node in _eligible_sites(status, study) & study.sites.keys()}
    missing = {node for node, state in states.items() if state == "missing"}
    wait.training |= {node for node, state in states.items() if state == "training"}
    wait.finished |= {node for node, state in states.items() if state == "finished"}
    for node, state in states.items():
        earlier_s = 0.0 if state == "finished" else wait.training_s.get(node, 0.0)
        wait.training_s[node] = earlier_s + (elapsed_s if state == "training" else 0.0)
    # A site that finished an earlier attempt at the round may be unable to finish the later ones.
    wait.finished -= missing | {node for node, seconds in wait.training_s.items() if seconds > limit_s}
    unfinished = (wait.training - wait.finished) & states.keys()
    is_short = len(states) - len(missing | unfinished) < _sites_needed(study)
    wait.waits_for = sorted(missing | unfinished) if is_short else []
