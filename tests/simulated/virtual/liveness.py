"""Liveness testing: every study ends, or every running member shows why it can't, with a remedy that works.

In each history, sites leave permanently, are removed, refuse the study, roll it back, repeat a model, claim 1 to 10^6
rows, or send garbage. One is restored from a backup, while a repeated round or an analysis may wait for it.
``python -m tests.simulated.virtual.liveness --histories N --seed S`` runs N histories from seed S.
"""

import contextlib
import functools
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

from msgspec import UNSET

from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.quorum import max_byzantine, quorum
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Consensus, Delivery, Privacy, Rounds, Training
from tests.simulated.virtual import site_faults
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.histories import HistoryResult, main, play
from tests.simulated.virtual.operators import remove_member, set_approval, start, submit_request
from tests.simulated.virtual.remedies import STUDY, finish_analysis, finish_study, study_state, voters
from tests.simulated.virtual.restores import can_restore, is_demoted, is_restoring, restore

MODULE = "tests.simulated.virtual.liveness"
DEADLINE_S = 4.0
TICK_S = 0.5
"""The interval of the nodes' ticks and of the invariant checks. Most of a history's time is spent waiting."""
MIN_VOTERS = 3
ANALYSIS = analysis(rounds=Rounds(deadline_s=DEADLINE_S))


def _is_spare(cluster: Cluster, site: NodeName) -> bool:
    members = voters(cluster)
    return len(members & cluster.up.keys() - {site}) >= quorum(len(members), max_byzantine(len(members)))


async def _restore(cluster: Cluster, site: NodeName, random: Random, backup: Path) -> None:
    """Restore a site after an outage in which the others go on. It may leave permanently before its promotion."""
    if not _is_spare(cluster, site) or not can_restore(cluster, site):
        return
    cluster.kill(site)
    other = await cluster.wait_for_leader()
    with contextlib.suppress(OperatorError):
        if random.random() < 0.5:
            await _roll_back(cluster, other, random)
    with contextlib.suppress(OperatorError):
        if random.random() < 0.5:
            await start(cluster, other, ANALYSIS)
    await restore(cluster, site, backup, learner_s=random.uniform(2, 8))
    await cluster.until(lambda: is_demoted(cluster, site) or not is_restoring(cluster, site))
    if random.random() < 0.3:
        cluster.kill(site)
    else:
        await cluster.until(lambda: not is_restoring(cluster, site))


async def _leave(cluster: Cluster, site: NodeName, _: Random) -> None:
    """Kill a site permanently, unless consensus needs it."""
    if _is_spare(cluster, site):
        cluster.kill(site)


async def _remove(cluster: Cluster, site: NodeName, _: Random) -> None:
    members = voters(cluster)
    if len(members) > MIN_VOTERS and members <= cluster.up.keys():
        await remove_member(cluster, site)
        cluster.kill(site)


async def _refuse(cluster: Cluster, site: NodeName, _: Random) -> None:
    await set_approval(cluster, site, STUDY, approves=False)


async def _roll_back(cluster: Cluster, site: NodeName, random: Random) -> None:
    await submit_request(cluster, site, RollBack(random.randrange(max(1, len(cluster.lineage) - 1))))


async def _repeat_model(cluster: Cluster, _: NodeName, __: Random) -> None:
    for name in cluster.up:
        site_faults.scale_updates(cluster, name, 0.0)


async def _claim_rows(cluster: Cluster, site: NodeName, random: Random) -> None:
    site_faults.claim_rows(cluster, site, _draw_rows(random))


async def _send_garbage(cluster: Cluster, site: NodeName, random: Random) -> None:
    kind = random.choice(("words", "words", "update", "update", "metrics"))
    if kind == "metrics":
        site_faults.claim_metrics(cluster, site, lambda _: Counts.of(10**6, random.randrange(10**6), random.random()))
    elif kind == "words" and study_state(cluster).study.privacy.exchange == "sum":
        site_faults.mask_garbage(cluster, site)
    else:
        site_faults.scale_updates(cluster, site, random.choice((-1e3, 1e30, float("nan"))))


def _draw_rows(random: Random) -> int:
    return random.choice((1, 10**6, round(10 ** random.uniform(0, 6))))


ACTIONS = {
    "leaves": _leave,
    "is removed": _remove,
    "refuses": _refuse,
    "rolls back": _roll_back,
    "repeats the model, like all sites": _repeat_model,
    "claims other rows": _claim_rows,
    "sends garbage": _send_garbage,
}


@dataclass(frozen=True)
class Event:
    """An action of one site, ``delay_s`` after ``round`` is committed. ``seed`` determines the site and the details."""

    round: int
    delay_s: float
    action: str
    seed: int


@dataclass(frozen=True)
class History:
    """The settings and events that a seed generates. ``rows`` are the row counts that sites claim from the start."""

    settings: dict[str, Any]
    rows: dict[NodeName, int]
    events: tuple[Event, ...]

    @classmethod
    def from_seed(cls, seed: int) -> "History":
        """Generate the history of a seed."""
        random = Random(f"liveness {seed}")
        nodes, last = random.choice((4, 4, 5)), random.randint(2, 3)
        exchange, site_metrics = (("sum", UNSET), ("sum", "shared"), ("sealed", UNSET))[seed % 3]
        settings = {
            "nodes": nodes,
            "seed": seed,
            "compact_after": random.choice((6, 4096, 4096)),
            "consensus": Consensus(heartbeat_interval_s=1.0, election_timeout_s=3.0),
            "privacy": Privacy(exchange, trusted_sites=random.random() < 0.3, site_metrics=site_metrics),
            "delivery": Delivery(window_s=0.1) if exchange == "sealed" else Delivery(),
            "training": Training(learning_rate=random.choice((1e-3, 0.3))),
            "rounds": Rounds(
                last=last,
                patience=random.choice((None, None, 1)),
                quorum=random.choice((None, None, None, None, 4)),
                interval_s=0.0,
                deadline_s=DEADLINE_S,
            ),
        }
        rows = {f"node{number}": _draw_rows(random) for number in range(nodes) if random.random() < 0.4}
        actions = random.choices([*ACTIONS, "leaves", "rolls back", "sends garbage"], k=random.randint(2, 4))
        # After a site has left, the others may be too few for a restore.
        actions.insert(random.randint(0, [*actions, "leaves"].index("leaves")), "is restored")
        rounds = sorted(random.randint(0, last - 1) for _ in actions)
        events = (
            Event(round_, random.uniform(0, 1), action, random.getrandbits(30))
            for round_, action in zip(rounds, actions, strict=True)
        )
        return cls(settings, rows, tuple(events))

    def __str__(self) -> str:
        settings = [f"{key} = {value}" for key, value in self.settings.items()]
        return "\n".join([*settings, f"rows = {self.rows}", *map(str, self.events)])


async def _run_history(history: History, cluster: Cluster) -> str:
    add_tables(cluster)
    cluster.start()
    await cluster.until(lambda: len(cluster.up) == len(cluster.configs))
    for site, rows in history.rows.items():
        site_faults.claim_rows(cluster, site, rows)
    await cluster.wait_for_round(0)
    backups = {name: cluster.copy(name) for name in cluster.configs}
    for event in history.events:
        await _play_event(cluster, event, backups)
    remedies = await finish_study(cluster)
    if any(ANALYSIS.name in node._core.studies.by_name for node in cluster.up.values()):
        await finish_analysis(cluster, ANALYSIS.name)
    outcome = f"ended after: {', '.join(sorted(set(remedies)))}" if remedies else "ended without a remedy"
    return outcome if cluster.invariants.lost_models else f"{outcome} (no restore)"


async def _play_event(cluster: Cluster, event: Event, backups: dict[NodeName, Path]) -> None:
    """Wait for the event's round, or for one deadline if the study is blocked, and run the action."""
    end = cluster.loop.time() + DEADLINE_S
    await cluster.until(lambda: len(cluster.lineage) > event.round or cluster.loop.time() > end)
    await cluster.run(event.delay_s)
    await cluster.wait_for_leader()
    random = Random(event.seed)
    site = random.choice(sorted(voters(cluster) & cluster.up.keys()))
    cluster.note(f"=== {site} {event.action}")
    actions = {**ACTIONS, "is restored": functools.partial(_restore, backup=backups[site])}
    with contextlib.suppress(OperatorError):  # such as a rollback of a finished study
        await actions[event.action](cluster, site, random)


def run_history(seed: int) -> HistoryResult:
    history = History.from_seed(seed)
    result = HistoryResult(MODULE, seed, str(history))
    with mock.patch.multiple("tests.simulated.virtual.cluster", TICK_S=TICK_S, CHECK_INTERVAL_S=TICK_S / 2):
        return play(result, functools.partial(_run_history, history), start=False, **history.settings)


if __name__ == "__main__":
    main(MODULE, __doc__, run_history)
