"""Infers from the voter history who was a member in a past round, whose entry only counts the members."""

from bisect import bisect_left, bisect_right

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel


class PastMembers:
    """The memberships of a voter history, oldest first."""

    def __init__(self, history: VoterHistory | None) -> None:
        self._memberships: list[Membership] = []
        self._change_terms: list[int] = []
        if history is not None:
            self._memberships = [history.first, *(decode_membership(change.entry) for change in history.changes)]
            self._change_terms = [change.entry.term for change in history.changes]

    def positions_in_term(self, term: int) -> range:
        """Return the positions of the memberships that the log had during a consensus term."""
        return range(bisect_left(self._change_terms, term), bisect_right(self._change_terms, term) + 1)

    def was_member(self, site: NodeName, state: StudyState, model: GlobalModel) -> bool | None:
        """Return whether a site of the study was a member in a round; None if the history does not show it."""
        answers = {}
        # A study that records its members lists a site only after that site's first admission.
        may_be_listed = bool(state.study.privacy.sites) or not state.progress.members
        for position, membership in enumerate(self._memberships):
            may_be_listed = may_be_listed or site in membership.voters
            if may_be_listed and _fits(membership, state, model):
                answers[position] = site in membership.voters

        # A round can outlast the term in which its members were counted.
        in_term = {answers[position] for position in self.positions_in_term(model.term) if position in answers}
        possible = in_term or set(answers.values())
        return possible.pop() if len(possible) == 1 else None


def _fits(membership: Membership, state: StudyState, model: GlobalModel) -> bool:
    voters = set(filter(state.study.includes, membership.voters))
    # An entry also counts the learners that are demoted members.
    everyone = voters.union(filter(state.study.includes, membership.learners))
    return len(voters) <= model.members <= len(everyone) and model.absent.keys() <= everyone
