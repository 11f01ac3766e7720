"""Draws a history from a seed, and plays it.

Each history uses a few kinds of fault, so that none hides the others (Groce et al., Swarm Testing, 2012).
"""

import dataclasses
import functools
import math
from collections import Counter
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from random import Random
from unittest import mock

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading import task_code
from tests.simulated.virtual.cluster import EVERY_OTHER_MINUTE, Cluster
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.histories import HistoryResult, play
from tests.simulated.virtual.outages import RECONNECT_S
from tests.simulated.virtual.random_history import checks, study_mix
from tests.simulated.virtual.random_history.faults import FAULTS, NOTHING, REPAIRS, clear_all_faults
from tests.simulated.virtual.random_history.history import History, NoTargetError
from tests.simulated.virtual.random_history.operator_actions import AMENDMENT_ACTIONS, MEMBER_ACTIONS, STUDY_ACTIONS
from tests.simulated.virtual.random_history.result_forger import ResultForger
from tests.simulated.virtual.random_history.site_failures import HUNG_SITES, LASTING_FAILURES, SHORT_OUTAGES, SLOW_SITES
from tests.simulated.virtual.signature_cache import cached_signatures
from tests.simulated.virtual.table_studies import CONSENSUS, is_finished, prepare_sites, slow_ticks, states

MODULE = "tests.simulated.virtual.random_history"
DEADLINE_S = 8.0
OUTAGE_DEADLINE_S = 80.0
LONG_DEADLINE_S = 4 * 3600.0
LONG_EVERY = 500
"""One in so many histories has a round of more than an hour. It takes as much processor time as dozens of others."""
TREE_REPORTS = 12
"""Trees report their progress this much more often, and the virtual trainer sleeps at each report."""


async def _inject(fault, history: History) -> None:
    description = await fault(history.cluster, history.random)
    if description == NOTHING:
        raise NoTargetError
    history.cluster.note(f"=== {description}")


async def _forge_result(history: History) -> None:
    if history.forgers:
        raise NoTargetError
    history.forgers.append(ResultForger(history.cluster, history.random))


_OPERATOR_ACTIONS = STUDY_ACTIONS | MEMBER_ACTIONS | AMENDMENT_ACTIONS
_FAULTS = {name: functools.partial(_inject, fault) for name, fault in FAULTS.items()} | {"forge": _forge_result}
ACTIONS = _OPERATOR_ACTIONS | _FAULTS | SHORT_OUTAGES | SLOW_SITES | HUNG_SITES | LASTING_FAILURES
COUNTED = (*ACTIONS, *study_mix.FEATURES, "a forged entry", "a study that needs a remedy", "verified evidence")


@dataclass(frozen=True)
class Plan:
    """What a seed decides in advance. The actions choose their targets when they run.

    Attributes:
        has_short_outages: whether these are the only faults, so that every round must have all its sites.
        lasting_failure: begins when the other faults end; None if there is none.
    """

    seed: int
    founders: int
    spare: int
    has_anchors: bool
    deadline_s: float
    has_short_outages: bool
    actions: tuple[str, ...]
    lasting_failure: str | None
    max_training_s: float | UnsetType = UNSET


def draw_plan(seed: int) -> Plan:
    random = Random(f"plan {seed}")
    is_long = seed % LONG_EVERY == LONG_EVERY - 1
    has_short_outages = is_long or random.random() < 0.15
    has_anchors = random.random() < 0.85
    actions = random.choices([*STUDY_ACTIONS, "pause", "roll back", "export a table", "export a table"], k=5)
    lasting_failure = None

    if is_long:
        deadline_s = LONG_DEADLINE_S
        actions = ["queued job"]
    elif has_short_outages:
        deadline_s = OUTAGE_DEADLINE_S
        actions += random.sample(sorted(SHORT_OUTAGES), random.randint(1, 2))
    else:
        deadline_s = DEADLINE_S
        kinds = random.sample([*sorted(_FAULTS.keys() - REPAIRS), "forge", "kill"], random.randint(1, 4))
        actions += random.choices(kinds, k=random.randint(1, 5))
        actions += random.choices(sorted(REPAIRS), k=3)
        actions += random.choices([*MEMBER_ACTIONS, "restore", "restore"], k=random.randint(0, 3))
        if random.random() < 0.25:
            lasting_failure = random.choice([*LASTING_FAILURES, "leave", "leave", "send garbage"])
    random.shuffle(actions)

    plan = Plan(
        seed=seed,
        founders=random.choice((3, 4, 4, 4, 5)),
        spare=actions.count("admit") if has_anchors else 0,
        has_anchors=has_anchors,
        deadline_s=deadline_s,
        has_short_outages=has_short_outages,
        actions=("start", "start", "start", *actions),
        lasting_failure=lasting_failure,
    )
    return plan if is_long else _add_amendments(_add_slow_sites(plan))


def _add_amendments(plan: Plan) -> Plan:
    """Let half of the histories amend their studies."""
    random = Random(f"amendments {plan.seed}")
    if random.random() < 0.5:
        return plan

    actions = list(plan.actions)
    for action in ["amend", *random.choices(["amend", *AMENDMENT_ACTIONS], k=3)]:
        actions.insert(random.randint(len(actions) // 2, len(actions)), action)
    return dataclasses.replace(plan, actions=tuple(actions))


def _add_slow_sites(plan: Plan) -> Plan:
    """Let half of the histories wait for advancing sites. Only other faults may exhaust the limit."""
    random = Random(f"slow sites {plan.seed}")
    if random.random() < 0.5:
        return plan

    if plan.has_short_outages:
        faults = [random.choice(sorted(SLOW_SITES))]
        deadlines = 10
    else:
        faults = random.choices([*SLOW_SITES, *HUNG_SITES], k=random.randint(1, 3))
        deadlines = random.choice((2, 10))

    actions = list(plan.actions)
    for fault in faults:
        actions.insert(random.randrange(len(actions)), fault)
    return dataclasses.replace(plan, actions=tuple(actions), max_training_s=deadlines * plan.deadline_s)


def _training_s(history: History, slow_share: float, random: Random, site: str) -> float:
    queued_s = history.queued_s.get(site, 0.0)
    if queued_s == math.inf:
        return 1e6
    history.queued_s.pop(site, None)

    seconds = random.uniform(0.2, 1.0)
    if random.random() < slow_share:
        seconds *= 8
    seconds += queued_s
    if history.cluster.observer.starting.study.task.has_trees:
        return seconds / TREE_REPORTS
    return seconds


async def _found(plan: Plan, history: History) -> None:
    cluster = history.cluster
    random = history.random
    names = sorted(cluster.configs)
    founders = names[: plan.founders]
    cluster.spare = set(names[plan.founders :])
    if plan.has_anchors:
        history.anchors = Consortium(cluster)
        history.anchors.found(founders)
    prepare_sites(cluster, asking=random.sample(names, random.choice((0, 1, len(names)))))

    cluster.observer.checks_resumption = True
    cluster.observer.training_s = functools.partial(_training_s, history, random.choice((0.0, 0.1)))
    if not plan.has_short_outages:
        cluster.observer.failure_rate = random.choice((0.0, 0.0, 0.05))
        if random.random() < 0.1:
            cluster.configure_trainer("node1", hours=EVERY_OTHER_MINUTE)
            cluster.skew["node1"] = timedelta(seconds=50)

    cluster.start()
    await cluster.wait_for_leader()
    await cluster.run(1.0)
    history.backups = {site: cluster.copy(site) for site in founders}
    cluster[history.site()]._services.trainer.load_s = random.choice((0.0, 0.0, 1.0, 5.0))


async def _attempt(history: History, action: str) -> None:
    history.cluster.note(f"=== {action}")
    try:
        await ACTIONS[action](history)
    except (OperatorError, NoTargetError) as error:
        history.cluster.note(f"=== {action}: {error!r}")
    else:
        history.counts[action] += 1


async def _play_actions(plan: Plan, history: History) -> None:
    cluster = history.cluster
    for action in plan.actions:
        if action in _OPERATOR_ACTIONS and action != "restore":  # a request may wait for a repair
            cluster.pending_requests.append(cluster.loop.create_task(_attempt(history, action)))
        else:
            await _attempt(history, action)
        if action in SHORT_OUTAGES:  # two outages in a row would count as a long one
            await cluster.run(RECONNECT_S)
        await cluster.run(history.random.expovariate(1.2))


async def _run(plan: Plan, counts: Counter[str], cluster: Cluster) -> None:
    def record_features(*commit) -> None:
        for feature in study_mix.committed_features(cluster, *commit):
            counts[feature] = 1

    history = History(cluster, Random(f"actions {plan.seed}"), counts, plan.deadline_s, plan.max_training_s)
    cluster.invariants.commits.listeners.append(record_features)
    await _found(plan, history)
    await _play_actions(plan, history)

    cluster.note("=== the faults end")
    for forger in history.forgers:
        forger.stop()
    await clear_all_faults(cluster)
    for forger in history.forgers:
        await forger.wait_until_replaced()
    counts["a forged entry"] = len(cluster.invariants.commits.forgeries)
    await checks.wait_for_members(history)

    if plan.lasting_failure:
        if is_finished(cluster, *states(cluster)):
            await _attempt(history, "start")
        await _attempt(history, plan.lasting_failure)
    await checks.finish_studies(history)
    if plan.has_short_outages:
        checks.check_participation(history)
    await checks.check_results(history)
    await checks.check_faults_clear(history)
    cluster.observer.check_residuals(cluster.lineage, cluster.up)
    cluster.invariants.effects.check()


def _code_pinned_once() -> AbstractContextManager[object]:
    """Parse and pin each task's code once, instead of each time a site loads it, which takes much of the CPU time."""
    pin_code = task_code._pin_code
    pinned: set[str] = set()

    def pin_once(task: TaskSettings, code_dir: Path | None) -> None:
        if task.name not in pinned:
            pin_code(task, code_dir)
            pinned.add(task.name)

    return mock.patch.object(task_code, "_pin_code", pin_once)


def run_history(seed: int) -> HistoryResult:
    plan = draw_plan(seed)
    random = Random(f"settings {seed}")
    result = HistoryResult(MODULE, seed, str(plan))
    rotates = not plan.has_short_outages and random.random() < 0.2
    settings = {
        "nodes": plan.founders + plan.spare,
        "seed": seed,
        "compact_after": random.choice((6, 4096, 4096)),
        "consensus": replace(CONSENSUS, period_s=30.0) if rotates else CONSENSUS,
    }
    seeded_noise = mock.patch.object(SecureRandom.__init__, "__defaults__", (random.randbytes,))
    with slow_ticks(), seeded_noise, cached_signatures(), _code_pinned_once():
        return play(result, functools.partial(_run, plan, result.features), start=False, **settings)
