"""Operator actions on virtual nodes, equivalent to the ``p2pfl-node study`` commands."""

import asyncio
from collections.abc import Coroutine
from random import Random
from typing import Literal

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, StudyName
from appliance.consent.approvals import Approvals
from appliance.protocol.operator_requests import RemoveMember, Request, SetApproval
from appliance.protocol.settings import Delivery, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import TOY, Cluster


def toy_study(
    name: StudyName,
    last: int | None = 3,
    *,
    task: TaskSettings = TOY,
    initial: str | None = None,
    exchange: Literal["sealed", "sum"] = "sealed",
) -> Study:
    """Return a study of ``last`` back-to-back rounds with trusted sites."""
    rounds = Rounds(last=last, interval_s=0.0, deadline_s=60.0)
    delivery, privacy = Delivery(window_s=0.1), Privacy(exchange, trusted_sites=True)
    if exchange == "sum":
        delivery = Delivery()
    return Study(name=name, task=task, rounds=rounds, delivery=delivery, privacy=privacy, initial=initial)


def require_approval(cluster: Cluster, *names: NodeName) -> None:
    """Make these sites require manual approval of each study, from their next start."""
    for name in names:
        cluster.configure([name], studies=msgspec.structs.replace(cluster.configs[name].studies, accept="ask"))


def _node(cluster: Cluster, name: NodeName):
    if name not in cluster.up:
        raise OperatorError(f"{name} is not running")
    return cluster[name]


async def run_at_node(cluster: Cluster, name: NodeName, request: Coroutine[object, object, None]) -> None:
    """Run a request in a node's context. Raises OperatorError if it fails or the node exits meanwhile."""
    process = cluster.processes[name]
    assert process.task is not None
    task = cluster.loop.create_task(request, context=process.context)
    await asyncio.wait([task, process.task], return_when=asyncio.FIRST_COMPLETED)
    if not task.done():
        task.cancel()
        raise OperatorError(f"{name} has exited")
    task.result()


async def submit_request(cluster: Cluster, name: NodeName, request: Request) -> None:
    """Submit a request for the leader at any node. Raises OperatorError."""
    await run_at_node(cluster, name, _node(cluster, name).submit_request(request))


def controlling_site(cluster: Cluster, study: StudyName, random: Random) -> NodeName:
    """Return a running member that may pause, stop or roll back a study. Any, if none of them runs."""
    core = cluster[cluster.leader or min(cluster.up)]._core
    sites = core.studies.by_name[study].controlling_sites(core.aggregator.membership.sites)
    return random.choice(sorted(sites & cluster.up.keys() or cluster.up))


async def remove_member(cluster: Cluster, name: NodeName, *requesters: NodeName) -> None:
    """Request a member's removal from one site after another, starting with ``requesters``, until it is removed."""
    for other in (*requesters, *sorted(cluster.configs.keys() - {name, *requesters})):
        if other in cluster.up and cluster[other]._core.is_member:
            await submit_request(cluster, other, RemoveMember(name))
        views = [node.members() for node in cluster.up.values() if node._core.is_member]
        if not any(name in view.voters or name in view.learners for view in views):
            return
    raise OperatorError(f"{name} is still a member")


def submit_in_background(cluster: Cluster, description: str, request: Coroutine[object, object, None]) -> str:
    """Run a request in the background, since it can take 30 s, and log its outcome. Return ``description``."""

    async def run_and_log() -> None:
        try:
            await request
        except OperatorError as error:
            cluster.note(f"{description}: {error}")
        else:
            cluster.note(f"{description}: done")

    cluster.pending_requests.append(cluster.loop.create_task(run_and_log()))
    return description


async def start(cluster: Cluster, name: NodeName, study: Study, initial: Digest | None = None) -> None:
    """Start a study at a site, which implies that site's approval. Raises OperatorError."""
    allow(cluster, name, study)
    await run_at_node(cluster, name, _node(cluster, name).start_study(study, initial))


async def propose(cluster: Cluster, name: NodeName, study: Study) -> None:
    """Propose a study at a site, without approving it. Raises OperatorError."""
    await run_at_node(cluster, name, _node(cluster, name).propose_study(study, None, None, "its analyst"))


async def read_evidence(cluster: Cluster, name: NodeName, study: StudyName) -> bytes:
    return await asyncio.to_thread(b"".join, cluster[name].evidence_chunks(study))


async def set_approval(
    cluster: Cluster, name: NodeName, study: StudyName, *, approves: bool, allows_repeat: bool = False
) -> None:
    """Approve or refuse a study at a site. Raises OperatorError."""
    definition = next((each.study for each in _node(cluster, name).studies() if each.study.name == study), None)
    if definition is None:
        raise OperatorError(f"there is no study {study}")
    (allow if approves else forbid)(cluster, name, definition)
    decision = SetApproval(study, definition.digest, approves)
    if not allows_repeat:
        await submit_request(cluster, name, decision)
        return

    with _approvals(cluster, name).allowing_repeat(definition, "its operator"):
        await submit_request(cluster, name, msgspec.structs.replace(decision, allows_repeat=True))


def _approvals(cluster: Cluster, name: NodeName) -> Approvals:
    return Approvals(cluster.folder / "c" / name, "ask")


def allow(cluster: Cluster, name: NodeName, study: Study) -> None:
    cluster.observer.approvals.add((name, study.digest))
    _approvals(cluster, name).add(study, "its operator")


def forbid(cluster: Cluster, name: NodeName, study: Study) -> None:
    _approvals(cluster, name).remove(study)
    cluster.observer.approvals.discard((name, study.digest))
