"""A simulated operator who reads ``status`` on every member, and follows its remedies until the study ends."""

import re

from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.protocol.operator_requests import RollBack, SetStudyState
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from tests.simulated.virtual import site_faults
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.operators import controlling_site, remove_member, set_approval, submit_request

STUDY = "toy"
MAX_REMEDIES = 5
MAX_ROUNDS = 40
"""A study of a few rounds that commits more than this never ends."""
EXPLAINED_WITHIN_S = 60.0
STATUS_INTERVAL_S = 2.0


def _leader_core(cluster: Cluster):
    """Return the core of the leader, or of the most advanced node while there is none."""
    if cluster.leader is not None:
        return cluster[cluster.leader]._core
    return max((node._core for node in cluster.up.values()), key=lambda core: core.studies.next_round)


def study_state(cluster: Cluster) -> StudyState:
    return _leader_core(cluster).studies.by_name[STUDY]


def voters(cluster: Cluster) -> frozenset[NodeName]:
    return _leader_core(cluster).aggregator.membership.members


def sites(cluster: Cluster) -> frozenset[NodeName]:
    return voters(cluster).union(_leader_core(cluster).studies.member_requests.demoted)


def _members(cluster: Cluster) -> list[NodeName]:
    return sorted(voters(cluster) & cluster.up.keys())


async def finish_study(cluster: Cluster) -> list[str]:
    """Wait until the study has ended on every running member, and return the remedies that it needed."""
    remedies: list[str] = []
    while (problem := await _wait_for_end_or_problem(cluster)) is not None:
        assert len(remedies) < MAX_REMEDIES, f"the study does not end after {remedies}: {problem}"
        cluster.note(f"=== the operator reads: {problem.what} {problem.todo} {problem.command}")
        remedies.append(await _follow_remedy(cluster, problem, remedies))
        await cluster.run(STATUS_INTERVAL_S)
    return remedies


async def finish_analysis(cluster: Cluster, name: str) -> None:
    """Wait until each running member shows an analysis as ended, or shows the command that ends its wait."""

    def is_explained(status: Status) -> bool:
        view = next(study for study in status.studies if study.name == name)
        problems = [each for each in status.problems if each.study == name]
        return view.state == "finished" or any(each.command for each in (view, *problems))

    end = cluster.loop.time() + EXPLAINED_WITHIN_S
    while silent := [node for node in _members(cluster) if not is_explained(cluster[node].status())]:
        assert cluster.loop.time() < end, f"{name} does not end, and {silent} show no remedy"
        await cluster.run(STATUS_INTERVAL_S)


async def _wait_for_end_or_problem(cluster: Cluster) -> ProblemView | None:
    """Return a problem that blocks the study, once every member shows one; None once the study has ended."""
    rounds, since = len(cluster.lineage), cluster.loop.time()
    while not all(cluster[name]._core.studies.by_name[STUDY].state == "finished" for name in _members(cluster)):
        assert len(cluster.lineage) <= MAX_ROUNDS, "the study commits rounds without end"
        if len(cluster.lineage) != rounds:
            rounds, since = len(cluster.lineage), cluster.loop.time()
        idle_s, state = cluster.loop.time() - since, study_state(cluster)
        if idle_s > 2 * state.study.rounds.deadline_s or state.state == "paused":
            awaited = _awaited_sites(cluster)
            shown = {name: _explanation(cluster, name, awaited) for name in _members(cluster)}
            if all(shown.values()):
                return shown[cluster.random.choice(sorted(shown))]
            silent = {name: cluster[name].status().problems for name, problem in shown.items() if problem is None}
            assert idle_s < EXPLAINED_WITHIN_S, f"the study is blocked (by {awaited}), but these show only: {silent}"
            await cluster.run(STATUS_INTERVAL_S)
        await cluster.run(0.2)
    return None


def _awaited_sites(cluster: Cluster) -> set[NodeName]:
    """Return the sites that have left, and whose return would let the study continue."""
    state, members = study_state(cluster), sites(cluster)
    required = _leader_core(cluster).studies.build_plan(state).required_cohort(members)
    possible = state.approvers(members) if required is None else set(required)
    needed = state.study.updates_needed(len(state.initial_sites or members))
    if (
        state.state != "open"
        or len(possible) < needed
        or (required is None and len(possible & {*cluster.up}) >= needed)
    ):
        return set()
    return set(possible - cluster.up.keys())


def _explanation(cluster: Cluster, name: NodeName, awaited: set[NodeName]) -> ProblemView | None:
    """Return the problem with which a node says why the study is blocked. It must name the awaited sites.

    A stall without a known cause explains nothing. The leader may need one more attempt at the sum to find it.
    """
    status = cluster[name].status()
    ahead = next((each for each in status.problems if each.kind == "analysis-waiting" and each.stops), None)
    problems = (each for each in status.problems if each.study == STUDY and (each.stops or each.kind == "approvals"))
    causes = (each for each in problems if each.kind != "study-stalled" or _suspects(cluster, each))
    return next((problem for problem in causes if awaited <= set(problem.waits_for)), ahead)


def _suspects(cluster: Cluster, stall: ProblemView) -> list[NodeName]:
    # Sealed updates are anonymous. The leader's log refers to the sites' logs, which show whose was rejected.
    return stall.waits_for or sorted({line.node for line in cluster.find_logs("rejected our update")})


async def _follow_remedy(cluster: Cluster, problem: ProblemView, earlier: list[str]) -> str:
    """Run a problem's command, and return its name. A site that has left can't be brought back."""
    at, state = controlling_site(cluster, problem.study, cluster.random), study_state(cluster)
    if problem.kind == "analysis-waiting":
        await submit_request(cluster, at, SetStudyState(problem.study, "stop"))
        return "stop the analysis"
    if problem.kind == "study-stalled":  # the awaited sites are gone or faulty, so the operators remove them
        for site in sorted(sites(cluster).intersection(_suspects(cluster, problem))):
            await remove_member(cluster, site)
        return "remove"
    if "study approve" in problem.command:
        for site in _members(cluster):
            await set_approval(cluster, site, STUDY, approves=True)
        return "approve"
    if removal := re.search(r"member remove (\w+)", problem.command):
        await remove_member(cluster, removal[1])
        return "remove"
    if "model rollback" in problem.command and "rollback" not in earlier:
        models = [model for model in state.lineage.models if model.digest != state.lineage.head.digest]
        if unused := [model.version for model in models if model.digest not in state.cohorts]:
            await submit_request(cluster, at, RollBack(unused[-1]))
            return "rollback"
    if "model rollback" in problem.command or "study stop" in problem.command:  # the former offers both
        await submit_request(cluster, at, SetStudyState(STUDY, "stop"))
        return "stop"
    assert "study resume" in problem.command, f"the operator can't follow the remedy: {problem}"
    for name in cluster.up:
        site_faults.repair(cluster, name)
    await submit_request(cluster, at, SetStudyState(STUDY, "resume"))
    return "repair and resume"
