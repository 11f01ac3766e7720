"""The events for which people want a message: a decision is due, or a study has ended or paused itself."""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Literal, NamedTuple

from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.federation.studies.index import StudyIndex
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.stored_texts import is_operator_action
from appliance.sdk.views.status import StudyOutcome
from appliance.sdk.views.studies import StudyView

DECISION_LOG_DELAY_S = 10.0
"""A decision is logged only after it has been due for this long. An automatic approval takes less."""
OUTCOME_DURATION_S = 3600.0
"""How long the metrics have a study's outcome. Its alert resolves after that."""

Subject = Literal["study", "amendment", "proposal", "repeated-sum"]
_SUBJECT_TEXTS: dict[Subject, str] = {
    "study": "the study",
    "amendment": "an amendment of the study",
    "proposal": "the proposal",
    "repeated-sum": "a repeated sum of the study",
}

_BuildViews = Callable[[Collection[StudyName]], list[StudyView]]


class Decision(NamedTuple):
    """Something that this site has neither approved nor refused. ``digest`` is empty except for an amendment."""

    study: StudyName
    subject: Subject
    digest: str = ""


class StudyEvent(NamedTuple):
    """A message for the journal. ``kind`` is its field ``P2PFL_EVENT``."""

    kind: Literal["decision-due", "finished", "failed", "paused"]
    study: StudyName
    level: int
    text: str


def find_due_decisions(studies: Iterable[StudyView], site: NodeName) -> Iterator[Decision]:
    """Yield what awaits a site's decision. A study that trains without the site in the meantime counts too."""
    for study in studies:
        if study.proposal:
            if study.proposal == "pending":
                yield Decision(study.name, "proposal")
            continue

        amendment = study.amendment
        if amendment is not None and site in amendment.undecided:
            yield Decision(study.name, "amendment", amendment.digest)
        elif study.state == "finished" or site in study.absent_sites("refused"):
            continue
        elif site in study.absent_sites("approval"):
            yield Decision(study.name, "study")
        elif study.exposures and site in study.undecided:
            yield Decision(study.name, "repeated-sum")


def has_paused_itself(study: StudyView) -> bool:
    """Return whether a study is paused, although no operator has asked for that. A trial gives way by design."""
    return study.state == "paused" and not study.is_preempted and not is_operator_action(study.cause)


def find_outcome(study: StudyView) -> StudyOutcome:
    """Return how a finished study has ended."""
    if is_operator_action(study.cause):
        return "stopped"

    lacks_evaluation = study.only_judges and study.best is None
    if study.has_failed or study.has_unchanged_weights or study.never_trained or lacks_evaluation:
        return "failed"
    return "finished"


class StudyEventTracker:
    """Finds each event once.

    Attributes:
        has_caught_up: whether the tracker has seen a current log. Until then, a pause or an end may be a replay.
    """

    def __init__(self, started_at: Monotonic) -> None:
        self.has_caught_up = False
        self._started_at = started_at
        self._index: StudyIndex | None = None
        self._ends: dict[str, object] = {}
        """How each study has last ended, by its start. A withdrawn extension returns to the same value."""
        self._outcomes: dict[StudyName, tuple[StudyOutcome, float]] = {}
        self._paused: set[StudyName] = set()
        self._due_since: dict[Decision, Monotonic] = {}
        self._logged_decisions: set[Decision] = set()

    def recent_outcomes(self, now: Monotonic) -> dict[StudyName, StudyOutcome]:
        """Return the value of ``Status.recent_outcomes``."""
        return {name: outcome for name, (outcome, until) in self._outcomes.items() if now < until}

    def observe_decisions(self, studies: Iterable[StudyView], site: NodeName, now: Monotonic) -> list[StudyEvent]:
        """Return an event for each decision that has become due."""
        self._due_since = {each: self._due_since.get(each, now) for each in find_due_decisions(studies, site)}
        self._logged_decisions.intersection_update(self._due_since)

        events = []
        for decision, since in self._due_since.items():
            if decision in self._logged_decisions or now < since + DECISION_LOG_DELAY_S:
                continue

            self._logged_decisions.add(decision)
            command = format_command(["p2pfl-node", "study", "show", decision.study])
            text = f"{_SUBJECT_TEXTS[decision.subject]} {decision.study} awaits this site's decision; run {command}"
            events.append(StudyEvent(kind="decision-due", study=decision.study, level=logging.WARNING, text=text))
        return events

    def observe_pauses(self, studies: Iterable[StudyView]) -> list[StudyEvent]:
        """Return an event for each study that has paused itself since the previous call."""
        paused = {study.name: study for study in studies if has_paused_itself(study)}
        known = self._paused
        self._paused = set(paused)
        if not self.has_caught_up:
            return []

        events = []
        for name in sorted(paused.keys() - known):
            text = escape_unprintable(f"the study {name} has paused itself: {paused[name].cause}")
            events.append(StudyEvent(kind="paused", study=name, level=logging.WARNING, text=text))
        return events

    def observe_ends(self, studies: Studies, build: _BuildViews, now: Monotonic, at: WallTime) -> list[StudyEvent]:
        """Return an event for each study that has ended since the previous call. ``at`` is the wall time."""
        if studies.index is self._index:
            return []
        self._index = studies.index

        ended = self._record_ends(studies)
        finished = {state.study.name for state in studies.index.finished}
        self._outcomes = {name: outcome for name, outcome in self._outcomes.items() if name in finished}

        # An end from before this node's start is no event, but its alert lasts as long as on the other nodes.
        ages_s = dict.fromkeys(ended, 0.0)
        if not self.has_caught_up:
            ages_s = {name: _age_s(state, at) for name, state in ended.items()}
        recent = [name for name, age_s in ages_s.items() if age_s < OUTCOME_DURATION_S]
        if not recent:
            return []

        events = []
        for view in build(recent):
            outcome = find_outcome(view)
            ended_at = now - ages_s[view.name]
            self._outcomes[view.name] = outcome, ended_at + OUTCOME_DURATION_S
            if ended_at > self._started_at and outcome != "stopped":  # the operator's request is logged already
                events.append(_describe_end(view, outcome))
        return events

    def _record_ends(self, studies: Studies) -> dict[StudyName, StudyState]:
        """Record how the finished studies have ended, and return those for which that is new."""
        starts = {state.start for state in studies.by_name.values()}
        self._ends = {start: end for start, end in self._ends.items() if start in starts}

        ended = {}
        for state in studies.index.finished:
            end = state.lineage.next_version, state.state_reason
            if self._ends.get(state.start) != end:
                self._ends[state.start] = end
                ended[state.study.name] = state
        return ended


def _age_s(state: StudyState, at: WallTime) -> float:
    """Return the time since a study's latest entry or, without one, since its start."""
    entry = state.lineage.last_entry
    latest = state.started_at if entry is None else entry.committed_at
    return max(0.0, at - latest)


def _describe_end(study: StudyView, outcome: Literal["finished", "failed"]) -> StudyEvent:
    cause = study.never_trained_warning or study.cause
    if study.has_unchanged_weights:
        cause = "training changed no weight"
    text = escape_unprintable(f"the study {study.name} has {outcome}: {cause}")
    level = logging.WARNING if outcome == "failed" else logging.INFO
    return StudyEvent(kind=outcome, study=study.name, level=level, text=text)
