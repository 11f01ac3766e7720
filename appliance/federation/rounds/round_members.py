"""The members' liveness, the quorum sizes, and which sites a round waits for."""

import math
from collections.abc import Callable, Collection

from appliance.common.absence_reasons import NOT_READY_REASONS, OFFLINE_REASONS, Absence
from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.common.quorum import quorum
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.studies.round_plan import RoundPlan

APPROVAL_WAIT_S = 3.0
"""The time for which a study's first round waits for the approvals beyond its quorum."""


class RoundMembers:
    """The sites and their liveness, as this node sees them.

    Attributes:
        members: the voters. Only they take part in a round, hold shares, and count as replicas.
        sites: the voters, and the members that a restore has demoted. A demoted member counts as down.
        byzantine: the number of Byzantine members that consensus tolerates.
        shutdown_reasons: the reasons that offline members gave when they shut down.
        now: the time of the latest event, at which the grace periods are evaluated.
        outbound_only: the members that appear to accept no connections, and so get no shard.
        uncertified: the members whose certificates are expired or revoked. They have no grace period.
        equivocators: the members that have signed two sums for one shard.

    Args:
        node: this node, which is always live.
        has_approved: returns whether a site has approved a study.
    """

    def __init__(
        self,
        node: NodeName,
        members: frozenset[NodeName],
        has_approved: Callable[[StudyName, NodeName], bool] = lambda *_: True,
    ) -> None:
        self._node = node
        self._has_approved = has_approved
        self.members = members
        self.sites = members
        self.byzantine = 0

        self.live_peers: frozenset[NodeName] = frozenset()
        self.shutdown_reasons: dict[NodeName, Absence] = {}
        self.now = Monotonic(0.0)
        self._offline_since: dict[NodeName, float] = {}
        self._ever_live: set[NodeName] = set()

        self.outbound_only: frozenset[NodeName] = frozenset()
        self.uncertified: frozenset[NodeName] = frozenset()
        self.equivocators: set[NodeName] = set()

    def set_members(self, members: frozenset[NodeName], byzantine: int, demoted: Collection[NodeName] = ()) -> None:
        """Replace the voters and the demoted members."""
        self.members = members
        self.sites = members.union(demoted)
        self.byzantine = byzantine
        self.live_peers &= members

    def set_live(self, live: frozenset[NodeName], now: Monotonic) -> None:
        """Replace the set of live peers, and clear the shutdown reasons of the peers that have returned."""
        peers = self.members - {self._node}
        live_peers = live & peers
        returned = live_peers - self.live_peers
        self._ever_live |= live_peers
        self.live_peers = live_peers

        self.shutdown_reasons = {
            member: absence for member, absence in self.shutdown_reasons.items() if member not in returned
        }
        self._offline_since = {site: self._offline_since.get(site, now) for site in self.offline_members()}

    @property
    def self_if_member(self) -> frozenset[NodeName]:
        """A set that holds only this node, for counting replicas; empty if it is being removed from the cluster."""
        return self.members & {self._node}

    @property
    def live_members(self) -> frozenset[NodeName]:
        """The live members, including this node."""
        return self.live_peers | self.self_if_member

    def offline_members(self) -> dict[NodeName, Absence]:
        """Return the offline members, with their reasons."""
        offline = self.sites - self.live_peers - {self._node}
        return {member: self.shutdown_reasons.get(member, "down") for member in offline}

    @property
    def quorum(self) -> int:
        """The number of members that must store a proposed model before it can be committed."""
        return quorum(len(self.members), self.byzantine)

    def recorded_sites(self, plan: RoundPlan) -> frozenset[NodeName]:
        """Return the sites that the log entries of a plan's round count and list."""
        return plan.recorded_sites(self.sites)

    # --- the sites of a round -----------------------------------------------------------------------------------------

    def unable_sites(self, round_: RoundParticipation) -> dict[NodeName, Absence]:
        """Return the sites that have reported an absence, and the live ones that have not approved the study."""
        unable = {site: absence for site, absence in round_.absent.items() if site in self.members}
        for site in self.recorded_sites(round_.plan) & self.live_members:
            if not self._has_approved(round_.study, site):
                unable[site] = "approval"
        return unable

    def absent(self, round_: RoundParticipation) -> dict[NodeName, Absence]:
        """Return the members that can't send an update, with their reasons, for display.

        An absence carries over from the previous round until its site reports. Otherwise every round would start by
        showing all members as healthy.
        """
        absent = {site: absence for site, absence in round_.earlier_absent.items() if site in self.members}
        for site in round_.exchange.unresponsive & self.members:
            absent[site] = "late"
        absent.update(self.offline_members())
        absent.update(self.unable_sites(round_))
        return absent

    def available(self, round_: RoundParticipation) -> frozenset[NodeName]:
        """Return the live sites that can train."""
        live_sites = self.recorded_sites(round_.plan) & self.live_members
        able = live_sites - round_.absent.keys()
        return frozenset(site for site in able if self._has_approved(round_.study, site))

    def grace_left_s(self, round_: RoundParticipation) -> dict[NodeName, float]:
        """Return the rest of each offline member's grace period; 0 or less if it is over.

        A site has none if the study's previous round has closed during its outage, or if its certificate is invalid.
        """
        head = round_.plan.head
        last_absent = {} if head is None else head.absent
        grace_s = round_.plan.study.rounds.grace_period_s

        remaining = {}
        for site in self.offline_members():
            offline_since = self._offline_since.get(site, self.now)
            if site in self._ever_live:
                was_left_out = site in last_absent and offline_since <= round_.created_at
            else:
                was_left_out = last_absent.get(site) in OFFLINE_REASONS
            if was_left_out or site in self.uncertified:
                offline_since = -math.inf
            remaining[site] = offline_since + grace_s - self.now
        return remaining

    def lost_sites(self, round_: RoundParticipation) -> frozenset[NodeName]:
        """Return the offline sites whose grace period is over."""
        return frozenset(site for site, left_s in self.grace_left_s(round_).items() if left_s <= 0)

    def returning_sites(self, round_: RoundParticipation) -> frozenset[NodeName]:
        """Return the sites whose node or trainer is down, and for which the round waits during their grace period."""
        study = round_.plan.study
        awaiting_trainer = set()
        for site, since in round_.no_trainer_since.items():
            if round_.absent.get(site) != "trainer" or since == -math.inf:
                continue
            # If the site's node is down too, the node's grace period applies, below.
            if self.now < since + study.rounds.grace_period_s or site not in self.live_members:
                awaiting_trainer.add(site)

        awaiting_node = self.offline_members().keys() - round_.absent.keys()
        down = (awaiting_node | awaiting_trainer) & self.sites
        if not down:
            return frozenset()

        in_grace = down - self.lost_sites(round_)
        return frozenset(site for site in in_grace if study.includes(site) and self._has_approved(study.name, site))

    def expected_sites(self, round_: RoundParticipation) -> frozenset[NodeName]:
        """Return the sites that are available or may return in time."""
        return self.available(round_) | self.returning_sites(round_)

    def awaited_sites(self, round_: RoundParticipation) -> frozenset[NodeName]:
        """Return the members that the round waits for until its deadline: normally the expected sites.

        An evaluation-only study has a single round, so it also waits for sites that are restarting or yet to approve.
        """
        plan = round_.plan
        if plan.has_fixed_sites:
            return frozenset(plan.required_cohort(self.sites) or ())
        if not plan.study.is_evaluation_only:
            return self.expected_sites(round_)

        study_sites = self.sites
        if plan.initial_sites:
            study_sites = self.sites.intersection(plan.initial_sites)
        not_ready = {site for site, absence in round_.absent.items() if absence in NOT_READY_REASONS}
        return (study_sites - plan.refused - not_ready) | self.available(round_)

    def still_training(self, round_: RoundParticipation) -> frozenset[NodeName]:
        """Return the awaited nodes that have not finished their updates, or can't deliver them until they return."""
        ready = round_.finished & self.available(round_)
        return self.awaited_sites(round_) - ready

    def advancing_sites(self, round_: RoundParticipation) -> dict[NodeName, int | None]:
        """Return the unfinished sites whose work advances, with their progress in percent.

        That holds for another deadline, in which a site can restart its node or a hung script.
        """
        if not round_.advancing_at:
            return {}

        unfinished = self.expected_sites(round_) - round_.finished
        advancing = {}
        for site, advanced_at in sorted(round_.advancing_at.items()):
            if site in unfinished and self.now < advanced_at + round_.plan.study.rounds.deadline_s:
                advancing[site] = round_.percent[site]
        return advancing

    # --- whether a round can close ------------------------------------------------------------------------------------

    def can_close_with(self, round_: RoundParticipation, sites: Collection[NodeName]) -> bool:
        """Return whether the updates of these sites give the round a valid result."""
        plan = round_.plan
        if not plan.can_close_with(sites, self.sites):
            return False
        if not plan.uses_secagg:
            return True
        return not plan.find_exposures(plan.expected_cohort(sites, self.sites), self.sites)

    def lacks_sites(self, round_: RoundParticipation, *, counts_outside_hours: bool = True) -> bool:
        """Return whether the round can't close, even after every expected site has finished.

        Args:
            counts_outside_hours: whether the sites outside their training hours are expected to finish too.
        """
        possible = self.expected_sites(round_)
        if counts_outside_hours:
            possible |= {member for member, absence in round_.absent.items() if absence == "hours"}
        return not self.can_close_with(round_, possible)

    def ends_without_evaluation(self, round_: RoundParticipation) -> bool:
        """Return whether the round is a final evaluation that still lacks sites at its deadline."""
        return round_.plan.may_skip_evaluation and self.now >= round_.deadline and self.lacks_sites(round_)

    def is_due(self, round_: RoundParticipation) -> bool:
        """Return whether the leader should open the round: it has enough updates, and waits for no further one."""
        if not round_.needs_updates or self.ends_without_evaluation(round_):
            return True
        if not round_.finished or self.now < round_.begins_at:
            return False

        ready = self.available(round_) & round_.finished
        if not self.can_close_with(round_, ready) or round_.differing_sites(ready):
            return False
        if round_.plan.first_cohort is not None or self.now >= round_.training_cutoff:
            return True
        return not self.still_training(round_) and not self._awaits_approvals(round_)

    def _awaits_approvals(self, round_: RoundParticipation) -> bool:
        """Return whether a study's first round waits for automatic approvals, which may still be on their way.

        If a sum lacked one site by chance, the next study would need that site's agreement.
        """
        plan = round_.plan
        is_first_round = plan.head is not None and plan.head.version == 0
        if not is_first_round or plan.study.privacy.sites:
            return False
        return self.now < round_.begins_at + APPROVAL_WAIT_S and "approval" in self.unable_sites(round_).values()

    def describe_privacy_shortfall(self, round_: RoundParticipation) -> str:
        """Return an explanation for ``status`` if too few sites can train to meet the study's privacy minimum.

        Returns an empty string otherwise, and also if the sites are too few even for the consensus quorum.
        """
        available = self.available(round_)
        if len(available) < self.quorum:
            return ""

        study = round_.plan.study
        min_updates = study.privacy.min_updates
        if len(study.training_sites(available)) < min_updates:
            return f"; it needs updates from {min_updates} sites, or one site could derive another's"
        return ""
