"""What must hold once a history's faults have ended."""

import contextlib

from appliance.backup.ledgers import reconcile
from appliance.common.absence_reasons import OFFLINE_REASONS
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, compute_digest
from appliance.evidence import check
from appliance.federation.studies.runnable import can_advance
from appliance.federation.studies.state import StudyState
from appliance.protocol.operator_requests import SetStudyState
from appliance.trainer.privacy.restore_record import write_record
from tests.simulated.virtual.operators import read_evidence, set_approval, start, toy_study
from tests.simulated.virtual.random_history import remedies
from tests.simulated.virtual.random_history.faults import add_members
from tests.simulated.virtual.random_history.history import History
from tests.simulated.virtual.random_history.operator_actions import approve_everywhere, request_admission
from tests.simulated.virtual.restores import is_restoring
from tests.simulated.virtual.table_studies import leading_core, states

REJOIN_TIMEOUT_S = 90.0
FINISH_TIMEOUT_S = 400.0


async def wait_for_members(history: History) -> None:
    """Check that every member votes and follows the leader, without any help but the requests for its admission."""
    cluster = history.cluster
    end = cluster.loop.time() + REJOIN_TIMEOUT_S
    while True:
        await cluster.run(1.0)  # before the first check too: a removal may be in flight
        wanted = history.members | history.joining if history.anchors else set(cluster.configs)
        if cluster.leader is not None and all(_follows(cluster, site, wanted) for site in wanted):
            break
        assert cluster.loop.time() < end, f"not every member has rejoined: {cluster._describe_state()}"
        await add_members(cluster, history.random)
        for site in sorted(history.joining):
            await request_admission(history, site)

    for site in sorted(cluster.processes.keys() - wanted):
        cluster.kill(site)
    for site in sorted(history.restored & wanted):  # the last step of a restore
        ledgers = cluster.state_dirs[site] / "trainer/privacy"
        record, _ = reconcile(ledgers, site, cluster[site].studies())
        write_record(ledgers, record)


def _follows(cluster, site, voters) -> bool:
    if site not in cluster.up or is_restoring(cluster, site):
        return False
    return cluster[site]._core.leader == cluster.leader and cluster[site].members().voters.keys() == voters


def find_obstacle(history: History, state: StudyState) -> str:
    """Return the documented reason why a study may need its operators; empty if it must finish by itself."""
    cluster = history.cluster
    core = leading_core(cluster)
    study = state.study
    name = study.name
    sites = set(state.initial_sites) | set(state.sites(history.members))
    unable = history.failed | (sites - history.members)
    refused = {site for site, approves in state.approvals.items() if not approves}

    # A node that can't write has dropped the result that its trainer had just handed over.
    lost_work = sites & (history.lost_work[name] | history.restored | cluster.failed_writers)
    is_repeated = any(model.rolled_back_to is not None for model in state.lineage.models)
    changed = sites & history.exported[name] if study.task.data == "table" else set()
    is_copied = name in history.acknowledged and not cluster.find_logs(f"copied the files of the study {name} ")

    obstacles = {
        "a broken task": "odd" in study.task.options,
        "false results": sites & history.lying,
        "too few sites": (unable | refused) & sites and not can_advance(core.studies, state, history.members, unable),
        "a repeated sum without a site that has left": _exposed_sites(history, state) - set(history.running),
        "a site that never decides": unable & set(state.undecided_sites(history.members)),
        "changed rows in an analysis": changed and not study.kind.has_model,
        "changed rows in a repeated round": changed & lost_work or (changed and is_repeated),
        "changed rows under a variant": state.is_variant and sites & history.exports.keys(),
        "a spent budget": study.privacy.epsilon and (lost_work or is_repeated or name in history.deleted),
        "an unconfirmed start": not is_copied and state.started_by in history.restored | unable,
        "repeated rollbacks": is_repeated and state.state == "paused",
    }
    return next((obstacle for obstacle, is_present in obstacles.items() if is_present), "")


async def finish_studies(history: History) -> None:
    """Check that every study finishes, or has an obstacle, for which every member shows a remedy that works."""
    cluster = history.cluster
    await cluster.wait_for_leader()
    resumed = set()
    end = cluster.loop.time() + FINISH_TIMEOUT_S + history.deadline_s + (history.max_training_s or 0.0)
    while unfinished := [state for state in states(cluster).values() if state.state != "finished"]:
        for state in unfinished:
            name = state.study.name
            if name not in resumed:
                resumed.add(name)
                await _resume(history, state)
            await _agree_to_repeated_sum(history, state)
        await remedies.stop_endless_studies(cluster)

        await cluster.run(1.0)
        waiting = {name: state for name, state in states(cluster).items() if state.state != "finished"}
        obstacles = {name: find_obstacle(history, state) for name, state in waiting.items()}
        assert cluster.loop.time() < end, f"studies do not finish: {obstacles} {cluster._describe_state()}"
        if obstacles and all(obstacles.values()) and resumed >= obstacles.keys():
            cluster.note(f"=== obstacles: {obstacles}")
            if await remedies.finish_one(cluster, obstacles):
                history.counts["a study that needs a remedy"] += 1
            end = cluster.loop.time() + FINISH_TIMEOUT_S


def _exposed_sites(history: History, state: StudyState) -> set[NodeName]:
    """Return the sites that must agree before a study's next sum."""
    members = history.members
    plan = leading_core(history.cluster).studies.build_plan(state)
    approvers = state.approvers(state.sites(members))
    exposures = plan.find_exposures(plan.expected_cohort(approvers - history.failed, members), members)
    return {each.site for each in [*exposures, *plan.find_blocking_exposures(approvers, members)]}


async def _agree_to_repeated_sum(history: History, state: StudyState) -> None:
    for site in sorted(_exposed_sites(history, state).intersection(history.running)):
        approves = state.approvals.get(site, True)
        with contextlib.suppress(OperatorError):
            await set_approval(history.cluster, site, state.study.name, approves=approves, allows_repeat=True)
            history.counts["an agreement to a repeated sum"] += 1


async def _resume(history: History, state: StudyState) -> None:
    name = state.study.name
    is_refused = history.lost_work[name] <= {site for site, approves in state.approvals.items() if not approves}
    await history.cluster.until(
        lambda: all(name in history.cluster[site]._core.studies.by_name for site in history.running)
    )
    await approve_everywhere(history, name, overrules=not is_refused or history.random.random() < 0.7)
    if state.state == "paused":
        await remedies.try_request(history.cluster, name, SetStudyState(name, "resume"))


def check_participation(history: History) -> None:
    """Check that no round has closed without a site that was only briefly away."""
    for model in history.cluster.lineage:
        excused = {site for site, first, last in history.excused if first <= model.round <= last}
        excused |= history.lost_work[model.study]  # it has refused the study
        missed = {site for site, reason in model.absent.items() if reason in (*OFFLINE_REASONS, "late", "trainer")}
        if model.updates:
            assert missed <= excused, f"round {model.round} lacks {model.absent}"
            assert model.updates >= model.members - len(excused.union(model.absent)), (
                f"round {model.round} lacks a site"
            )


async def check_faults_clear(history: History) -> None:
    """Check that no node reports a fault, at the latest while a healthy study runs."""
    cluster = history.cluster
    if history.failed or history.lying or not cluster.faults():
        return
    await start(cluster, history.site(), toy_study("last", None))
    await cluster.run(1.0)
    await approve_everywhere(history, "last")
    await cluster.until(lambda: not cluster.faults().keys() & history.members)


async def check_results(history: History) -> None:
    """Check that no study is lost, that every member serves every result, and that the evidence verifies."""
    cluster = history.cluster
    known = states(cluster)
    lost = history.acknowledged - history.deleted - known.keys()
    assert not lost, f"the studies {lost} are lost"

    def is_complete(site) -> bool:
        core = cluster[site]._core
        if core.studies.next_round < len(cluster.lineage):
            return False
        return all(state.lineage.head.digest in core.stored for state in known.values() if state.lineage.head)

    await cluster.until(lambda: all(map(is_complete, history.running)))
    for name, state in known.items():
        if state.lineage.head is None:
            continue
        for site in history.running:
            await _read_result(cluster[site], state)
        await _verify_evidence(history, name, history.running)

    site = history.site()
    for details in cluster[site].archived_studies():
        if details.view.model:
            await _verify_evidence(history, details.view.name, [site])


async def _read_result(node, state: StudyState) -> None:
    if state.study.kind.has_model:
        digest = state.lineage.head.digest
        _, content = await node.find_model(digest, state.study.name)
        assert compute_digest(bytes(content[:])) == digest
    elif state.progress.analysis.has_result:
        await node.result(state.study.name)


async def _verify_evidence(history: History, name: str, sites) -> None:
    """A node that has caught up from a peer's snapshot lacks the entries before it, and says so."""
    cluster = history.cluster
    complete = [site for site in sites if site not in cluster.invariants.snapshot_receivers]
    if not complete:
        history.counts["evidence with gaps at every node"] += 1
        return

    site = history.choose(complete)
    file = cluster.folder / "evidence.json"
    file.write_bytes(await read_evidence(cluster, site, name))
    root = cluster.folder / "c/node0/cluster.json" if history.anchors else cluster.configs[site].identity.ca
    unsigned = [line for line in check.check(file, root, []) if "UNSIGNED" in line]
    assert not unsigned, f"the evidence of {name} at {site}: {unsigned}"
    history.counts["verified evidence"] += 1
