"""Infers from the voter history who was a member in a past round, whose entry only counts the members."""

from bisect import bisect_left, bisect_right

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.study import Study


class PastMembers:
    """The memberships of a voter history, oldest first."""

    def __init__(self, history: VoterHistory | None) -> None:
        self._memberships: list[Membership] = []
        self._change_terms: list[int] = []
        if history is not None:
            self._memberships.append(history.first)
            for change in history.changes:
                self._memberships.append(decode_membership(change.entry))
                self._change_terms.append(change.entry.term)

    def positions_in_term(self, term: int) -> range:
        """Return the positions of the memberships that the log had during a consensus term."""
        first = bisect_left(self._change_terms, term)
        last = bisect_right(self._change_terms, term)
        return range(first, last + 1)

    def was_member(self, site: NodeName, state: StudyState, model: GlobalModel) -> bool | None:
        """Return whether a site of the study was a member in a model's round; None if the history is ambiguous."""
        study = state.study_in(model.round)
        is_voter_at: dict[int, bool] = {}  # by the position of each membership that the round may have had
        # A study that records its members lists a site only after that site's first admission.
        may_be_listed = bool(study.privacy.sites) or not state.progress.members
        for position, membership in enumerate(self._memberships):
            is_voter = site in membership.voters
            if is_voter:
                may_be_listed = True
            if may_be_listed and _matches_entry(membership, study, model):
                is_voter_at[position] = is_voter

        in_term = self.positions_in_term(model.term)
        possible_answers = {is_voter_at[position] for position in in_term if position in is_voter_at}
        if not possible_answers:  # a round can outlast the term in which its members were counted
            possible_answers = set(is_voter_at.values())

        if len(possible_answers) != 1:
            return None
        return possible_answers.pop()


def _matches_entry(membership: Membership, study: Study, model: GlobalModel) -> bool:
    """Return whether a membership agrees with the number of members and the absent sites in a model's entry."""
    voters = {node for node in membership.voters if study.includes(node)}
    # An entry also counts the learners that are demoted members.
    learners = {node for node in membership.learners if study.includes(node)}
    everyone = voters | learners

    count_fits = len(voters) <= model.members <= len(everyone)
    return count_fits and everyone.issuperset(model.absent)
