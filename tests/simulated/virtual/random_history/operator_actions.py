"""What operators do. Each action raises OperatorError if the product refuses it, and NoTargetError."""

import asyncio
import contextlib
import functools

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.protocol.amendment_rules import find_unamendable_error
from appliance.protocol.operator_requests import RollBack, SetApproval, SetStudyState
from tests.simulated.virtual import amending, operators
from tests.simulated.virtual.operators import set_approval, submit_request
from tests.simulated.virtual.random_history.history import History, NoTargetError
from tests.simulated.virtual.random_history.study_mix import draw_study
from tests.simulated.virtual.restores import is_restoring, restore
from tests.simulated.virtual.table_studies import ROWS, TASKS, export_table, states

VARIANTS = 5


async def approve_everywhere(history: History, name: str, *, overrules: bool = False) -> None:
    """Approve a study at the running sites that wait for their operators or, with ``overrules``, have refused it."""
    cluster = history.cluster
    for site in history.running:
        state = states(cluster).get(name)
        if state is None or state.state == "finished" or not state.study.includes(site):
            continue
        is_unsure = site in history.lost_work[name]  # a refusal may have failed after it removed the approval
        is_asked = site not in state.approvals and cluster.configs[site].studies.accept == "ask"
        if is_asked or (overrules and is_unsure):
            with contextlib.suppress(OperatorError):
                await set_approval(cluster, site, name, approves=True)


async def _start(history: History, *, proposes: bool = False) -> None:
    cluster = history.cluster
    if not history.running:
        raise NoTargetError
    study = draw_study(history)
    site = history.choose(filter(study.includes, history.running))
    cluster.note(f"=== {site} submits {study.name}: {study.privacy} {study.rounds} {study.initial}")
    if proposes:
        await operators.propose(cluster, site, study)
        await set_approval(cluster, site, study.name, approves=True)
    else:
        await operators.start(cluster, site, study)
    history.acknowledged.add(study.name)
    if history.random.random() < 0.85:
        await approve_everywhere(history, study.name)


async def _propose_variant(history: History) -> None:
    cluster = history.cluster
    known = states(cluster)
    networks = [name for name, state in known.items() if state.study.task == TASKS["network"]]
    state = known[history.choose(name for name in networks if known[name].study.privacy.sites)]
    original = state.study
    terms = VariantApproval(
        study=original,
        proposer=state.started_by,
        started_at=state.started_at,
        initial_model=state.initial.digest,
        count=VARIANTS,
    )
    for site in original.privacy.sites:
        await set_approval(cluster, site, original.name, approves=True)
        Approvals(cluster.folder / "c" / site, "ask").add_variants(terms)
        await submit_request(cluster, site, SetApproval(original.name, original.digest, True, variants=VARIANTS))

    history.drawn += 1
    training = replace(original.training, learning_rate=0.002)
    variant = replace(original, name=f"variant{history.drawn}", training=training)
    cluster.observer.approvals.update((site, variant.digest) for site in original.privacy.sites)
    await operators.propose(cluster, state.started_by, variant)


async def _decide(history: History, *, approves: bool) -> None:
    study = history.study("open", "paused").study
    site = history.choose(filter(study.includes, history.running))
    if not approves:
        history.lost_work[study.name].add(site)
    await set_approval(history.cluster, site, study.name, approves=approves)


async def _set_state(history: History, *, to: str, of: tuple[str, ...]) -> None:
    name = history.study(*of).study.name
    if to == "delete":
        history.deleted.add(name)
    await submit_request(history.cluster, history.site(), SetStudyState(name, to))


async def _start_again(history: History) -> None:
    state = history.study("open", "paused", "finished")
    name = state.study.name
    history.deleted.add(name)
    history.acknowledged.discard(name)
    await submit_request(history.cluster, state.started_by, SetStudyState(name, "delete"))
    await operators.start(history.cluster, state.started_by, state.study)
    history.acknowledged.add(name)
    await approve_everywhere(history, name)


async def _roll_back(history: History) -> None:
    state = history.study("open")
    version = history.choose(model.version for model in state.lineage.models[:-1])
    await submit_request(history.cluster, history.site(), RollBack(version, state.study.name))


async def _amend(history: History) -> None:
    """Extend a study, and perhaps add or remove a site. Its sites then approve, or sometimes refuse."""
    cluster = history.cluster
    random = history.random
    known = states(cluster)
    amendable = [name for name, state in known.items() if not find_unamendable_error(state.study)]
    state = known[history.choose(amendable)]
    name = state.study.name
    site = history.choose(state.approvers(state.sites(history.running)))
    if name not in cluster[site]._core.studies.by_name:
        raise NoTargetError

    sites = set(state.study.privacy.sites or ())
    if sites and random.random() < 0.6:
        sites ^= {history.choose(history.members - {site})}
    last = state.trained_rounds + random.randint(1, 2)
    amended = await amending.amend(cluster, site, name, last=last, sites=tuple(sorted(sites)))
    for other in filter(amended.includes, history.running):
        if other != site and cluster.configs[other].studies.accept == "ask":
            await amending.decide(cluster, other, amended, approves=random.random() < 0.9)


async def _withdraw_amendment(history: History) -> None:
    known = states(history.cluster)
    state = known[history.choose(name for name, state in known.items() if state.amendment or state.study.amends)]
    await amending.withdraw(history.cluster, history.site(), (state.amendment or state).study)


async def _remove_archived(history: History) -> None:
    node = history.cluster[history.site()]
    await node.remove_archived(history.choose(each.view.name for each in node.archived_studies()))


async def _export(history: History) -> None:
    site = history.choose(history.cluster.configs)
    history.exports[site] += 1
    export_table(history.cluster, site, ROWS + 10 * history.exports[site])
    for name in {*history.acknowledged, *states(history.cluster)}:
        history.exported[name].add(site)


async def request_admission(history: History, name: str) -> None:
    for site in history.running:
        if name not in history.members:
            with contextlib.suppress(OperatorError):
                await history.anchors.admit(name, [site])


async def _admit(history: History) -> None:
    cluster = history.cluster
    name = history.choose(cluster.spare)
    history.anchors.join(name, history.anchors.export(history.site()))
    cluster.spare.remove(name)
    history.joining.add(name)
    cluster.start(name)
    await request_admission(history, name)

    await asyncio.sleep(2.0)
    if cluster.leader is not None and history.random.random() < 0.7:  # rotation prefers a new member
        consensus = cluster[cluster.leader]._services.consensus
        consensus._enqueue(lambda now: consensus._raft.transfer_leadership(now, name))


def _require_all_voters(history: History) -> None:
    """Operators restore or remove one member at a time, as the manual says."""
    cluster = history.cluster
    views = [cluster[site].members() for site in history.running]
    is_settled = all(view.voters.keys() == history.members and not view.learners for view in views)
    if not is_settled or any(is_restoring(cluster, site) for site in history.members):
        raise NoTargetError


async def _remove_member(history: History) -> None:
    _require_all_voters(history)
    if len(history.running) < max(4, len(history.members)) or history.is_removing:
        raise NoTargetError
    name = history.site()
    history.is_removing = True
    history.joining.discard(name)
    await operators.remove_member(history.cluster, name, history.site())


async def _back_up(history: History) -> None:
    _require_all_voters(history)
    site = history.site()
    history.backups[site] = history.cluster.copy(site)


async def _restore(history: History) -> None:
    _require_all_voters(history)
    site = history.choose(history.members & history.backups.keys())
    history.cluster.note(f"=== {site} is restored")
    history.restored.add(site)
    await restore(history.cluster, site, history.backups[site], learner_s=history.random.choice((0.0, 0.0, 8.0)))


STUDY_ACTIONS = {
    "start": _start,
    "propose": functools.partial(_start, proposes=True),
    "propose a variant": _propose_variant,
    "approve": functools.partial(_decide, approves=True),
    "refuse": functools.partial(_decide, approves=False),
    "pause": functools.partial(_set_state, to="pause", of=("open",)),
    "resume": functools.partial(_set_state, to="resume", of=("paused",)),
    "stop a study": functools.partial(_set_state, to="stop", of=("open", "paused")),
    "delete": functools.partial(_set_state, to="delete", of=("open", "paused", "finished")),
    "delete and start again": _start_again,
    "remove from the archive": _remove_archived,
    "roll back": _roll_back,
    "export a table": _export,
}
MEMBER_ACTIONS = {"admit": _admit, "remove a member": _remove_member, "back up": _back_up, "restore": _restore}
AMENDMENT_ACTIONS = {"amend": _amend, "withdraw an amendment": _withdraw_amendment}
