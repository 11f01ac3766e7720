"""Histories in which two to four studies are open at once, during faults, restores and a Byzantine leader.

The studies are networks, boosted trees and analyses, at all sites or at some, with plain, compressed and sharded sums.
The faults and the final checks are those of ``chaos``. The summary counts the histories that exercised each feature.
``python -m tests.simulated.virtual.concurrent_studies --histories N --seed S`` runs N histories from seed S.
"""

import functools
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random
from unittest import mock

from appliance.protocol.settings import Consensus, TaskSettings
from appliance.trainer.loading import task_code
from appliance.trainer.privacy.secure_random import SecureRandom
from tests.simulated.virtual import chaos, study_mix
from tests.simulated.virtual.chaos import Event, History
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.faults import FAULTS, REPAIRS
from tests.simulated.virtual.histories import HistoryResult, main, play
from tests.simulated.virtual.operators import start, submit_in_background
from tests.simulated.virtual.result_forger import ResultForger
from tests.simulated.virtual.study_actions import STUDY_ACTIONS

MODULE = "tests.simulated.virtual.concurrent_studies"
ALL_AT_ONCE = "several studies, trees, a compressed sum, a restore and a Byzantine leader"
FEATURES = (*study_mix.FEATURES, "a restore", "a Byzantine leader", ALL_AT_ONCE)
TICK_S = 0.5
"""The interval of the nodes' ticks and of the periodic checks. Commits are checked when they happen."""
MEAN_EVENT_INTERVAL_S = 0.7
"""About one round, so that most events happen before the studies end."""


def draw_history(seed: int) -> History:
    """Generate the history of a seed."""
    random = Random(f"concurrent studies {seed}")
    nodes = [f"node{number}" for number in range(random.choice((4, 4, 4, 5)))]
    first = study_mix.draw_network(random, "toy", random.choice((1, 2, 2, 5, None)))
    settings = {
        "nodes": len(nodes),
        "seed": seed,
        "compact_after": random.choice((6, 4096, 4096)),
        "consensus": Consensus(heartbeat_interval_s=1.0, election_timeout_s=3.0),
        "privacy": first.privacy,
        "delivery": first.delivery,
        "rounds": first.rounds,
    }

    actions = random.choices(sorted(FAULTS.keys() - REPAIRS), k=random.randint(1, 3))
    actions += random.choices(sorted(REPAIRS), k=1)
    actions += random.choices(sorted(STUDY_ACTIONS), k=1)
    random.shuffle(actions)
    if random.random() < 0.6:
        for action in ("back up", "restore", "restore"):  # a restore does nothing while it would lose a model
            actions.insert(random.randint(0, len(actions)), action)
    if random.random() < 0.6:
        actions.insert(random.randrange(3), "forge a result")  # early, while the studies still have rounds to run
    events = [Event(0.0, "start all studies", random.getrandbits(30))]
    for action in actions:
        events.append(Event(random.expovariate(1 / MEAN_EVENT_INTERVAL_S), action, random.getrandbits(30)))

    return History(
        seed,
        settings,
        failing=random.choice((0.0, 0.0, 0.05)),
        has_hours=False,
        studies=study_mix.draw_further_studies(random, nodes),
        asking=tuple(node for node in nodes if random.random() < 0.05),
        events=tuple(events),
    )


async def _start_all_studies(cluster: Cluster, random: Random) -> str:
    # A cluster that has had another study does not start its initial one.
    await cluster.until(lambda: any(node._core.studies.by_name for node in cluster.up.values()))
    for study in cluster.planned_studies:
        site = random.choice(sorted(filter(study.includes, cluster.up)))
        submit_in_background(cluster, f"{site} starts {study.name}", start(cluster, site, study))
    return "all studies are submitted"


async def _run_history(history: History, features: set[str], cluster: Cluster) -> None:
    forgers: list[ResultForger] = []

    async def forge_result(_: Cluster, random: Random) -> str:
        forgers.append(ResultForger(cluster, random))
        return "the leader turns Byzantine"

    def record_features(*commit) -> None:
        features.update(study_mix.committed_features(cluster, *commit))

    cluster.invariants.commits.listeners.append(record_features)
    study_mix.add_labelled_tables(cluster)
    actions = {"start all studies": _start_all_studies, "forge a result": forge_result}
    restored = await chaos.inject_faults(history, cluster, actions)

    for forger in forgers:
        forger.stop()
    await chaos.clear_faults(cluster, restored)
    for forger in forgers:
        await forger.wait_until_replaced()
    await chaos.recover(cluster, Random(history.seed))

    if restored:
        features.add("a restore")
    if cluster.invariants.commits.forgeries:
        features.add("a Byzantine leader")
    if features >= {"several open studies", "trees", "a compressed sum", "a restore", "a Byzantine leader"}:
        features.add(ALL_AT_ONCE)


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
    history = draw_history(seed)
    result = HistoryResult(MODULE, seed, str(history))
    scenario = functools.partial(_run_history, history, result.features)
    noise = SecureRandom(Random(seed).randbytes)  # otherwise, each replay would grow other trees
    with (
        mock.patch.multiple("tests.simulated.virtual.cluster", TICK_S=TICK_S, CHECK_INTERVAL_S=TICK_S),
        mock.patch("appliance.trainer.trees.trainer.SecureRandom", return_value=noise),
        _code_pinned_once(),
    ):
        return play(result, scenario, start=False, **history.settings)


if __name__ == "__main__":
    main(MODULE, __doc__, run_history, features=FEATURES)
