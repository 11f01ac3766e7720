"""Derives from an amended study's lineage which sites have trained under each revision."""

from collections import Counter

from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.node.status.past_members import PastMembers
from appliance.node.status.revision_history import revision_number
from appliance.node.status.site_participation import participation_key, round_outcomes, training_rounds


def find_trained_sites(state: StudyState) -> list[list[NodeName] | None]:
    """Return ``RevisionView.trained_sites`` for each revision, oldest first."""
    revisions = state.revisions
    if len(revisions) == 1:
        return [None]

    rounds: Counter[int] = Counter()
    distinct_rounds = {}
    for model, _ in training_rounds(state):
        number = revision_number(state, model.round)
        rounds[number] += 1
        distinct_rounds[number, participation_key(state, model)] = model

    present: list[set[NodeName]] = [set() for _ in revisions]
    uncertain: list[set[NodeName]] = [set() for _ in revisions]
    for (number, _), model in distinct_rounds.items():
        outcomes = round_outcomes(state, model, PastMembers(None))
        present[number - 1].update(site for site, outcome in outcomes.items() if outcome == "present")
        uncertain[number - 1].update(site for site, outcome in outcomes.items() if outcome == "unknown")

    ends = [*(revision.trained_rounds for revision in revisions[1:]), state.trained_rounds]
    trained_sites: list[list[NodeName] | None] = []
    for index, revision in enumerate(revisions):
        has_all_rounds = rounds[index + 1] >= ends[index] - revision.trained_rounds
        if has_all_rounds and uncertain[index] <= present[index]:
            trained_sites.append(sorted(revision.study.training_sites(present[index])))
        else:
            trained_sites.append(None)
    return trained_sites
