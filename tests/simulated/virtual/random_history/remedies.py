"""A simulated operator who reads ``status`` on every member, and follows its remedies until a study ends."""

import re
from collections.abc import Collection

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, StudyName
from appliance.federation.studies.runnable import can_advance, missing_approvals
from appliance.protocol.operator_requests import Request, RollBack, SetStudyState
from appliance.sdk.views.problems import ProblemView
from tests.simulated.virtual import site_faults
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.operators import controlling_site, remove_member, set_approval, submit_request
from tests.simulated.virtual.table_studies import is_finished, leading_core, states

MAX_REMEDIES = 8
MAX_ROUNDS = 60
"""Studies of a few rounds that commit more than this never end."""
ENDLESS_ROUNDS = 3
EXPLAINED_WITHIN_S = 120.0
STATUS_INTERVAL_S = 2.0
PATIENCE_S = 10.0
"""The time without a commit after which the operator looks at ``status``."""


def _members(cluster: Cluster) -> list[NodeName]:
    return sorted(leading_core(cluster).membership.members & cluster.up.keys())


async def try_request(cluster: Cluster, study: StudyName, request: Request) -> None:
    """Submit a request, which the study may have outdated meanwhile. The caller waits for its effect."""
    try:
        await submit_request(cluster, controlling_site(cluster, study, cluster.random), request)
    except OperatorError as error:
        cluster.note(f"=== {request}: {error}")


async def stop_endless_studies(cluster: Cluster) -> None:
    for name, state in states(cluster).items():
        is_training = state.state == "open" and state.next_round_kind == "train"
        if is_training and state.study.is_endless and state.trained_rounds >= ENDLESS_ROUNDS:
            await try_request(cluster, name, SetStudyState(name, "stop"))


async def finish_one(cluster: Cluster, studies: Collection[StudyName]) -> list[str]:
    """Wait until one of the studies has ended, and return the remedies that this needed."""
    remedies: list[str] = []
    while (problem := await _wait_for_end_or_problem(cluster, studies)) is not None:
        assert len(remedies) < MAX_REMEDIES, f"the study does not end after {remedies}: {problem}"
        cluster.note(f"=== the operator reads: {problem.what} {problem.todo} {problem.command}")
        remedies.append(await _follow_remedy(cluster, problem, remedies))
    return remedies


async def _wait_for_end_or_problem(cluster: Cluster, studies: Collection[StudyName]) -> ProblemView | None:
    """Return a problem that blocks a study, once every member shows one; None once a study has ended."""
    rounds = first_round = len(cluster.lineage)
    since = cluster.loop.time()
    deadline_s = max(state.study.rounds.deadline_s for state in states(cluster).values())
    while not any(is_finished(cluster, study) for study in studies):
        assert rounds <= first_round + MAX_ROUNDS, "the studies commit rounds without end"
        if len(cluster.lineage) != rounds:
            rounds = len(cluster.lineage)
            since = cluster.loop.time()
        idle_s = cluster.loop.time() - since
        if idle_s > PATIENCE_S:
            shown = {name: cluster[name].status().problems for name in _members(cluster)}
            for study in studies:
                explanations = [_explanation(cluster, study, problems) for problems in shown.values()]
                if all(explanations):
                    return cluster.random.choice(explanations)
            limit_s = EXPLAINED_WITHIN_S + 2 * deadline_s
            assert idle_s < limit_s, f"{studies} are blocked, but the members show only: {shown}"
        await stop_endless_studies(cluster)
        await cluster.run(STATUS_INTERVAL_S)
    return None


def _awaited_sites(cluster: Cluster, study: StudyName) -> set[NodeName]:
    """Return the sites that have left, and whose return would let the study continue."""
    core = leading_core(cluster)
    state = core.studies.by_name[study]
    members = core.membership.sites
    down = set(state.sites(members)).intersection(members) - cluster.up.keys()
    if state.state != "open" or missing_approvals(state, members):
        return set()
    needs_them = not can_advance(core.studies, state, members, down)
    return down if needs_them and can_advance(core.studies, state, members, ()) else set()


def _explanation(cluster: Cluster, study: StudyName, problems: list[ProblemView]) -> ProblemView | None:
    """Return the problem with which a node says why a study is blocked. It must name the awaited sites.

    A stall without a known cause explains nothing. The leader may need one more attempt at the sum to find it.
    """
    awaited = _awaited_sites(cluster, study)
    for problem in problems:
        has_command = re.search("study (stop|approve|resume)", f"{problem.todo} {problem.command}")
        is_blocking = problem.stops or has_command or problem.kind == "study-stalled"
        has_cause = problem.kind != "study-stalled" or problem.waits_for or cluster.find_logs("rejected our update")
        if problem.study == study and is_blocking and has_cause and awaited <= set(problem.waits_for):
            return problem
    return None


async def _follow_remedy(cluster: Cluster, problem: ProblemView, earlier: list[str]) -> str:
    """Run a command that a problem names, and return its name. A site that has left can't be brought back."""
    study = problem.study
    state = states(cluster)[study]
    advice = f"{problem.todo} {problem.command}"
    unwilling = [site for site in _members(cluster) if state.study.includes(site) and not state.approvals.get(site)]
    if "study approve" in advice and unwilling:
        for site in unwilling:
            await set_approval(cluster, site, study, approves=True)
        return "approve"
    if removal := re.search(r"member remove (\w+)", problem.command):
        await remove_member(cluster, removal[1])
        return "remove"
    if "model rollback" in advice and "rollback" not in earlier:
        models = [model for model in state.lineage.models if model.digest != state.lineage.head.digest]
        if unused := [model.version for model in models if model.digest not in state.cohorts]:
            await try_request(cluster, study, RollBack(unused[-1], study))
            return "rollback"
    if "study resume" in advice and "resume" not in earlier:
        for name in cluster.up:
            site_faults.repair(cluster, name)
        await try_request(cluster, study, SetStudyState(study, "resume"))
        return "resume"

    has_command = re.search("study (stop|approve|resume)|model rollback", advice)
    assert has_command or problem.kind == "study-stalled", f"the remedy is no command: {problem}"
    await try_request(cluster, study, SetStudyState(study, "stop"))
    return "stop"
