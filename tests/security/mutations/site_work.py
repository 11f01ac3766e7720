"""Mutations of a site's choice of work, and of the limits on what other members report."""

from tests.security.mutations.mutation import Mutation

CORE = "appliance/federation/rounds/core.py"
DEADLINES = "appliance/federation/rounds/round_deadlines.py"
FRESHNESS = "appliance/federation/rounds/log_freshness.py"
PARTICIPATION = "appliance/federation/rounds/participation.py"
SCHEDULER = "appliance/federation/rounds/site_scheduler.py"
CONFLICTS = "appliance/federation/rounds/study_conflicts.py"
BOARD = "appliance/federation/rounds/work_board.py"

SITE_WORK = (
    Mutation(
        name="work from a log that lags",
        file=FRESHNESS,
        old="if self.applied_index >= index:",
        new="if True:",
        why="a site trains for a study that is paused, or whose spending it has forgotten",
    ),
    Mutation(
        name="leader's report never expires",
        file=FRESHNESS,
        old="now < self._current_at + MAX_AGE_S",
        new="self._current_at > -math.inf",
        why="a site that is cut off keeps starting work",
    ),
    Mutation(
        name="any member declares the log current",
        file=CORE,
        old=" and member == self.leader and report.leader.term",
        new=" and report.leader.term",
        why="a follower makes a site work from a stale log",
    ),
    Mutation(
        name="work without an approval",
        file=SCHEDULER,
        old=" and not self._is_excluded(each.study)",
        new="",
        why="a site trains for a study that it has refused",
    ),
    Mutation(
        name="private studies share a budget",
        file=CONFLICTS,
        old="shared & holder.budget_sites & candidate.budget_sites",
        new="frozenset()",
        why="one study spends the budget that another needs",
    ),
    Mutation(
        name="report of a non-member recorded",
        file=BOARD,
        old="if member not in self.membership.members:",
        new="if False:",
        why="a learner ends a round's wait",
    ),
    Mutation(
        name="report on another round recorded",
        file=PARTICIPATION,
        old="if work.after != head.round:",
        new="if False:",
        why="a round opens for an update that does not exist",
    ),
    Mutation(
        name="unlimited wait for a queued site",
        file=DEADLINES,
        old=" and round_.queued_s < round_.max_queued_s",
        new="",
        why="one site stops a study forever",
    ),
    Mutation(
        name="unlimited wait for an advancing site",
        file=DEADLINES,
        old="round_.waited_s += elapsed_s",
        new="pass",
        why="one site stops a study forever",
    ),
)
