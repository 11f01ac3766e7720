"""A site's running job, and its record of each study's failed jobs."""

import math
from dataclasses import dataclass, field

from msgspec import UNSET

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, Monotonic, StudyName, Version
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import Interruption
from appliance.federation.rounds.participant_state import FAILURE_RETRY_S
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.study import Study

PERCENT_STEP = 10
"""Other members see a site's progress only this coarsely, because its steps would reveal the number of its rows."""
STAY_TO_LOAD_RATIO = 5
"""After it has changed to a study, a site stays with it for this multiple of the time that loading has taken."""
MAX_LOAD_S = 300.0
"""Longer loading extends the stay no further, because a site may hang or lie."""
RETRY_ROUNDS_FACTOR = 4
MAX_RETRY_EXPONENT = 3
"""After each further failure in a row, a busy site is awaited again 1, 4, 16 and then 64 rounds later."""
STALL_DEADLINES = 2
"""A job that has not advanced for this many deadlines gives way to another study's work."""


def max_occupation_s(study: Study) -> float:
    """Return the longest time for which a study's settings let it keep a site from other work."""
    stay_s = (STAY_TO_LOAD_RATIO + 2) * MAX_LOAD_S
    return stay_s + study.rounds.longest_wait_s + STALL_DEADLINES * study.rounds.deadline_s


@dataclass(slots=True)
class Job:
    """The work for one study's round.

    Attributes:
        plan: the round's plan when the job started.
        is_switch: whether the site's previous training was for another study.
        advanced_at: when the work last advanced; -inf until it has.
        has_begun: whether the trainer has loaded the study's code and data.
        interruption: the latest interruption that was requested; None if there was none.
    """

    plan: RoundPlan
    started_at: Monotonic
    is_switch: bool = False
    advances: int = 0
    advanced_at: float = -math.inf
    fraction_done: float = 0.0
    has_begun: bool = False
    interruption: Interruption | None = None

    @property
    def study(self) -> StudyName:
        return self.plan.study.name

    @property
    def is_loading(self) -> bool:
        """Whether the site is still changing over from another study."""
        return self.is_switch and not self.has_begun

    def is_for(self, study: Study, head: GlobalModel | None) -> bool:
        """Return whether the job belongs to the round with these settings that follows this entry."""
        return self.plan.head == head and self.plan.study.digest == study.digest

    def is_advancing(self, now: Monotonic) -> bool:
        """Return whether the work has advanced within a deadline. A shorter period could show the single steps."""
        rounds = self.plan.study.rounds
        return rounds.max_training_s is not UNSET and now < self.advanced_at + rounds.deadline_s

    @property
    def percent(self) -> int | None:
        """The rounded progress; None if it is unknown, or if differential privacy would not cover it."""
        if self.plan.study.privacy.epsilon is not None or not self.fraction_done:
            return None
        percent = int(100 * self.fraction_done)
        return percent - percent % PERCENT_STEP


@dataclass(slots=True)
class JobHistory:
    """One study's unsuccessful jobs since its last successful one at this site.

    Attributes:
        retry: the backoff for retrying a failed job.
        failure: what other members learn of the latest failure.
        failed_version: the version of the base model at the latest failure.
        settings: the digest of the study's settings at the latest failure; None before the first.
        stalls: how often a job has given way because it did not advance. Each time doubles the limit for the next.
        deferred_until: the time until which other studies come first after that.
    """

    retry: Backoff = field(default_factory=lambda: Backoff(initial_s=FAILURE_RETRY_S, max_s=60.0))
    failure: Absence = "task"
    failed_version: Version = 0
    settings: Digest | None = None
    stalls: int = 0
    deferred_until: float = -math.inf

    def is_awaited(self, version: Version) -> bool:
        """Return whether the round on this version should wait for a retry, which follows another study's work.

        Without such a wait, short rounds would always close before the site is free.
        """
        if not self.retry.attempts:
            return True
        skipped_rounds: int = RETRY_ROUNDS_FACTOR ** min(self.retry.attempts - 1, MAX_RETRY_EXPONENT)
        return version >= self.failed_version + skipped_rounds

    def has_stalled(self, job: Job, now: Monotonic) -> bool:
        """Return whether a job has not advanced for so long that it must give way."""
        limit_s: float = STALL_DEADLINES * job.plan.study.rounds.deadline_s * 2**self.stalls
        return now >= max(job.started_at, job.advanced_at) + limit_s

    def on_stalled(self, job: Job, now: Monotonic) -> None:
        """Leave other studies more time than the job has wasted."""
        wasted_s = now - max(job.started_at, job.advanced_at)
        self.stalls += 1
        self.deferred_until = now + STAY_TO_LOAD_RATIO * wasted_s
