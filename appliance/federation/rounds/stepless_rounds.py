"""Decides what follows if this site's training took no step. Sans-I/O.

The site is absent from that round. If the round can't close without it, it trains again, and finally pauses the study.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from appliance.common.ids import Digest, Monotonic, NodeName, StudyName, Version
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import SubmitRequest
from appliance.federation.rounds.automatic_requests import can_close_without, derive_request_id
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.operator_requests import SetStudyState

MAX_ATTEMPTS = 3
"""How often a site trains on one model without a step, before the study pauses."""
PAUSE_DELAY_S = 5.0
"""The time for the other sites without a step to report that they train again."""


@dataclass(slots=True)
class _Attempts:
    """A site's attempts without a step on one model, with one revision. Other studies change a round's number."""

    base: tuple[Version, Digest, Digest]
    count: int = 0
    ended_at: float = 0.0
    is_repeat_due: bool = False
    has_paused: bool = False
    blocked_since: float = math.inf
    retry: Backoff = field(default_factory=lambda: Backoff(initial_s=1.0, max_s=10.0))


class SteplessRounds:
    """This site's attempts without a step, for each study. A restart of the node forgets them."""

    def __init__(self) -> None:
        self._by_study: dict[StudyName, _Attempts] = {}

    def record(self, plan: RoundPlan, now: Monotonic) -> None:
        """Record that training for a plan's round took no step."""
        attempts = self._find(plan) or _Attempts(base=_base_of(plan))
        attempts.count += 1
        attempts.ended_at = now
        attempts.is_repeat_due = False
        self._by_study[plan.study.name] = attempts

    def is_absent(self, plan: RoundPlan) -> bool:
        """Return whether this site took no step in a plan's round, and is not to train again."""
        attempts = self._find(plan)
        return attempts is not None and not attempts.is_repeat_due

    def forget(self, study: StudyName) -> None:
        self._by_study.pop(study, None)

    def poll(
        self,
        node: NodeName,
        studies: Studies,
        rounds: Iterable[RoundParticipation],
        membership: RoundMembers,
        now: Monotonic,
    ) -> list[SubmitRequest]:
        """Allow a repeat of each round that needs this site, or return the request that pauses its study."""
        self._follow_states(studies)
        requests = []
        for round_ in rounds:
            if round_.study in self._by_study:
                requests += self._poll_round(node, studies, round_, membership, now)
        return requests

    def _poll_round(
        self, node: NodeName, studies: Studies, round_: RoundParticipation, membership: RoundMembers, now: Monotonic
    ) -> list[SubmitRequest]:
        attempts = self._find(round_.plan)
        if attempts is None or attempts.is_repeat_due or attempts.has_paused:
            return []

        state = studies.by_name[round_.study]
        members = membership.sites
        if attempts.count < MAX_ATTEMPTS:
            absent = {node, *membership.absent(round_)}
            attempts.is_repeat_due = not can_close_without(absent, studies, state, members)
            return []

        # The study does not pause while the return of another site would let it continue.
        stepless = {node} | {site for site, absence in round_.absent.items() if absence == "no-step"}
        if can_close_without(stepless, studies, state, members):
            attempts.blocked_since = math.inf
            return []

        attempts.blocked_since = min(attempts.blocked_since, now)
        subject = f"{node} {state.digest} {state.started_at} {attempts.ended_at} no step"  # new after each resumption
        if now < attempts.blocked_since + PAUSE_DELAY_S or not attempts.retry.try_attempt(subject, now):
            return []

        sites = tuple(sorted(stepless))
        change = SetStudyState(study=state.study.name, to="pause", digest=state.digest, stepless=sites)
        return [SubmitRequest(id=derive_request_id(subject), change=change)]

    def _follow_states(self, studies: Studies) -> None:
        """Forget the attempts in a study that has ended, or that an operator has resumed."""
        for name, attempts in list(self._by_study.items()):
            state = studies.by_name.get(name)
            if state is None or state.state == "finished":
                self.forget(name)
            elif state.state == "paused":
                attempts.has_paused = True
            elif attempts.has_paused:
                self.forget(name)

    def _find(self, plan: RoundPlan) -> _Attempts | None:
        attempts = self._by_study.get(plan.study.name)
        if attempts is None or attempts.base != _base_of(plan):
            return None
        return attempts


def _base_of(plan: RoundPlan) -> tuple[Version, Digest, Digest]:
    return plan.version(is_rollback=False), plan.base, plan.study.digest
