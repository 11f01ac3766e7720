"""Random operator actions on studies for ``chaos``, and the final phase that runs all studies to completion."""

from collections.abc import Callable
from random import Random

import msgspec

from appliance.common.ids import NodeName, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import TOY, Cluster
from tests.simulated.virtual.faults import NOTHING, ChaosAction
from tests.simulated.virtual.operators import (
    controlling_site,
    set_approval,
    start,
    submit_in_background,
    submit_request,
    toy_study,
)
from tests.simulated.virtual.restores import put_back_analysis_records

FINISH_TIMEOUT_S = 300.0
"""The virtual time in which all runnable studies must end. A failing study takes 15 s, again after each minute."""


def draw_studies(random: Random, nodes: int) -> tuple[Study, ...]:
    """Draw two short studies. Each may start from the model of ``toy``, or fail at too many sites to finish a round."""
    broken = msgspec.structs.replace(TOY, options={"odd": "raises", "at": list(range(1, nodes))})
    tasks, initials = (TOY, TOY, TOY, broken), (None, None, None, "study:toy")
    return tuple(
        toy_study(
            name,
            random.randint(1, 3),
            task=random.choice(tasks),
            initial=random.choice(initials),
            exchange=random.choice(("sealed", "sum")),
        )
        for name in ("second", "third")
    )


def with_validation_site(study: Study, site: NodeName) -> Study:
    """Make a site validation-only, if the study's exchange allows that."""
    rounds = msgspec.structs.replace(study.rounds, validation_only=(site,))
    return msgspec.structs.replace(study, rounds=rounds) if study.privacy.exchange == "sum" else study


def is_broken(study: Study) -> bool:
    """Return whether the study's task fails at most sites."""
    return "odd" in study.task.options


def _pick_node(cluster: Cluster, random: Random) -> NodeName | None:
    return random.choice(sorted(cluster.up)) if cluster.up else None


def _pick_study(cluster: Cluster, random: Random) -> StudyName:
    """Choose the cluster's initial study, ``toy``, or a planned one."""
    return random.choice(["toy", *(study.name for study in cluster.planned_studies)])


async def _start(cluster: Cluster, random: Random) -> str:
    name, study = _pick_node(cluster, random), random.choice(cluster.planned_studies)
    return (
        NOTHING
        if name is None
        else submit_in_background(cluster, f"{name} starts {study.name}", start(cluster, name, study))
    )


async def _set_state(cluster: Cluster, random: Random) -> str:
    name, study = _pick_node(cluster, random), _pick_study(cluster, random)
    to = random.choice(("pause", "resume", "resume", "stop", "delete"))
    if name is None:
        return NOTHING
    request = msgspec.convert({"type": "Steer", "study": study, "to": to}, SetStudyState)
    return submit_in_background(cluster, f"{name} asks to {to} {study}", submit_request(cluster, name, request))


async def _set_approval(cluster: Cluster, random: Random) -> str:
    name, study, approves = _pick_node(cluster, random), _pick_study(cluster, random), random.random() < 0.7
    if name is None:
        return NOTHING
    description = f"{name} {'approves' if approves else 'refuses'} {study}"
    return submit_in_background(cluster, description, set_approval(cluster, name, study, approves=approves))


STUDY_ACTIONS: dict[str, ChaosAction] = {
    "start a study": _start,
    "steer a study": _set_state,
    "decide on a study": _set_approval,
}


async def finish_all_studies(cluster: Cluster, random: Random) -> None:
    """Start the missing studies, and wait for all with enough approvals to end. The others must not block them."""
    await cluster.until(lambda: [node._core.is_member for node in cluster.up.values()] == [True] * len(cluster.configs))
    for study in cluster.planned_studies:
        if study.name not in await _studies(cluster):
            fresh = msgspec.structs.replace(study, initial=None)  # ``toy`` may be deleted, or have no model
            site = random.choice(sorted(filter(study.includes, cluster.up)))
            await _recreate_study(cluster, site, fresh)
    for name, state in (await _studies(cluster)).items():
        await _let_sites_decide(cluster, name, lambda: random.random() < 0.7)
        if state.state == "paused" and random.random() < 0.5:
            await submit_request(cluster, controlling_site(cluster, name, random), SetStudyState(name, "resume"))
        cluster.note(f"{name} is {state.state}, and approved by {sorted(_approvers(cluster, state))}")
    await cluster.until(lambda: _all_decided(cluster))  # including the sites that accept all studies
    await _stop_endless_studies(cluster, random)

    def have_ended() -> bool:
        put_back_analysis_records(cluster)
        return cluster.leader is not None and not _runnable_studies(cluster)

    await cluster.until(have_ended, FINISH_TIMEOUT_S)
    await _run_healthy_study(cluster, random)


async def _recreate_study(cluster: Cluster, name: NodeName, study: Study) -> None:
    """Start a study once the node has applied the deletion of its predecessor. A restarted node may lag behind."""
    await cluster.until(lambda: study.name not in cluster[name]._core.studies.by_name)
    await start(cluster, name, study)


async def _run_healthy_study(cluster: Cluster, random: Random) -> None:
    """Run a healthy study at all sites, and wait until no node reports a fault."""
    for name, state in (await _studies(cluster)).items():
        if state.state != "finished":
            await submit_request(cluster, controlling_site(cluster, name, random), SetStudyState(name, "stop"))
    await start(cluster, random.choice(sorted(cluster.up)), toy_study("last", None))
    await _let_sites_decide(cluster, "last", lambda: True)
    await cluster.until(lambda: not cluster.faults(), FINISH_TIMEOUT_S)


async def _let_sites_decide(cluster: Cluster, study: StudyName, should_approve: Callable[[], bool]) -> None:
    await cluster.until(lambda: all(study in node._core.studies.by_name for node in cluster.up.values()))
    for name, config in cluster.configs.items():
        is_included = cluster[name]._core.studies.by_name[study].study.includes(name)
        if config.studies.accept == "ask" and is_included:
            await set_approval(cluster, name, study, approves=should_approve())


async def _stop_endless_studies(cluster: Cluster, random: Random) -> None:
    """Stop each runnable study without a round limit once it has run two more rounds, in whichever order they run."""

    def rounds(study: StudyName) -> int:
        return sum(model.study == study for model in cluster.lineage)

    endless = [state.study.name for state in _runnable_studies(cluster) if state.study.is_endless]
    wanted = {name: rounds(name) + 2 for name in endless}

    def find_advanced() -> StudyName | None:
        return next((name for name, count in wanted.items() if rounds(name) >= count), None)

    while wanted:
        await cluster.until(find_advanced, FINISH_TIMEOUT_S)
        name = find_advanced()
        del wanted[name]
        await submit_request(cluster, controlling_site(cluster, name, random), SetStudyState(name, "stop"))


async def _studies(cluster: Cluster) -> dict[StudyName, StudyState]:
    return dict(cluster[await cluster.wait_for_leader()]._core.studies.by_name)


def _all_decided(cluster: Cluster) -> bool:
    """Return whether each open study has been approved or refused by all of its sites."""
    if cluster.leader is None:
        return False
    queue = cluster[cluster.leader]._core.studies.queue()
    return all(state.approvals.keys() >= set(filter(state.study.includes, cluster.configs)) for state in queue)


def _runnable_studies(cluster: Cluster) -> list[StudyState]:
    """Return the queued studies that have enough approvals and a working task."""
    if cluster.leader is None:
        return []
    core = cluster[cluster.leader]._core
    return [
        state
        for state in core.studies.queue()
        if len(_approvers(cluster, state)) >= core.scheduler.sites_needed(state) and not is_broken(state.study)
    ]


def _approvers(cluster: Cluster, state: StudyState) -> frozenset[NodeName]:
    """Return the study's training sites that have approved it. Members that accept all studies approve any study."""
    return state.approvers(state.study.training_sites(state.sites(cluster.configs)))
