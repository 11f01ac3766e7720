"""A study's approvals, its place in the queue, the command that ends its wait, and its remaining time."""

from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from statistics import median

from appliance.common.absence_reasons import ABSENCE_TEXTS, STUDY_REFUSED_TEXT, format_names
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import MAX_NAMED_STUDIES, pause_command
from appliance.protocol.model_metadata import GlobalModel, WallTime
from appliance.sdk.views.studies import SiteView

RECENT_ROUNDS = 5
"""The number of training rounds on which an estimate is based."""
MIN_COMMIT_GAPS = 3
"""With fewer, the median would not discard a gap that includes a pause."""
OVERDUE_FACTOR, OVERDUE_MARGIN_S = 3, 30.0


def estimate_left_s(state: StudyState, now: WallTime) -> float | None:
    """Estimate the seconds until a training study reaches ``rounds.last``.

    Returns None if it has no last round, has not trained yet, or its open round takes far longer than the recent ones.
    """
    rounds, head = state.study.rounds, state.lineage.head
    if head is None or rounds.last is None or state.stop_reason:
        return None
    versions = islice((version for version, trained in state.study_rounds() if trained), RECENT_ROUNDS)
    recent = [model for version in versions if (model := state.lineage.get(version)) is not None]
    if not recent:
        return None
    # The time between commits also includes the work between rounds, which ``duration_s`` omits.
    gaps = [gap for model in recent if (gap := _commit_gap_s(state, model)) is not None]
    round_s = max(
        rounds.interval_s,
        median(model.duration_s for model in recent),
        median(gaps) if len(gaps) >= MIN_COMMIT_GAPS else 0.0,
    )
    elapsed_s = max(0.0, now - head.committed_at)
    if elapsed_s > OVERDUE_FACTOR * round_s + OVERDUE_MARGIN_S:
        return None
    return (rounds.last - state.trained_rounds) * round_s - min(elapsed_s, round_s)


def _commit_gap_s(state: StudyState, model: GlobalModel) -> float | None:
    """Return the seconds since the previous commit; None if another study or another leader's clock came between."""
    previous = state.lineage.get(model.version - 1)
    if previous is None or (previous.round + 1, previous.leader) != (model.round, model.leader):
        return None
    return model.committed_at - previous.committed_at


def training_order(runnable: Sequence[StudyState], current: StudyState | None) -> list[StudyState]:
    """Return the approved open studies in the order in which they train: ``current`` first, and trials last."""
    return sorted(runnable, key=lambda state: (state.study.is_trial, state is not current))


def studies_ahead(state: StudyState, order: Sequence[StudyState]) -> list[StudyState]:
    """Return the studies that train before an open study. One that lacks approvals is treated as the last to arrive."""
    index = next((index for index, other in enumerate(order) if other is state), len(order))
    return [other for other in order[:index] if state.study.is_trial or not other.study.is_trial]


def describe_queue(ahead: Sequence[StudyState]) -> str:
    """Return the ``text`` of a queued study. It has no times, because clients report every change of it."""
    if not ahead:
        return "is next"
    names = [f"{state.study.name}{' (which never ends)' if state.study.is_endless else ''}" for state in ahead]
    if len(names) > MAX_NAMED_STUDIES:
        names[MAX_NAMED_STUDIES - 1 :] = [f"{len(names) - MAX_NAMED_STUDIES + 1} more"]
    return f"is queued behind {' and '.join(filter(None, (', '.join(names[:-1]), names[-1])))}"


def wait_command(
    state: StudyState, ahead: Sequence[StudyState], voters: Collection[NodeName], missing_approvals: int
) -> str:
    """Return the command that ends a study's wait; empty if it does not wait."""
    name = state.study.name
    if state.state == "paused":
        return f"p2pfl-node study resume {name}"
    if missing_approvals:
        undecided = state.study.training_sites(voters).difference(state.approvals)
        return f"p2pfl-node study {'approve' if len(undecided) >= missing_approvals else 'stop'} {name}"
    return pause_command([other.study.name for other in ahead])


def unapproved_sites(state: StudyState, members: Collection[NodeName]) -> dict[NodeName, SiteView]:
    return {
        name: SiteView("missing", STUDY_REFUSED_TEXT if name in state.approvals else ABSENCE_TEXTS["approval"])
        for name in members
        if not state.approvals.get(name)
    }


def describe_approvals(sites: Mapping[NodeName, SiteView]) -> str:
    """Return a text such as "not approved by node1 and node2; refused by node4"."""
    decisions = {"not approved by": ABSENCE_TEXTS["approval"], "refused by": STUDY_REFUSED_TEXT}
    nodes_by_decision = {
        text: [node for node, site in sites.items() if site.reason == reason] for text, reason in decisions.items()
    }
    return "; ".join(f"{text} {format_names(nodes)}" for text, nodes in nodes_by_decision.items() if nodes)
