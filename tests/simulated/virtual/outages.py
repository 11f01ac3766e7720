"""Studies on different subsets of the members, while sites have outages, queued jobs and expiring certificates.

Two invariants are checked. A site that returns within its grace period, and finishes before the deadline, is in the
round. And a study that can run does, even if an earlier one needs a site that has failed permanently.
``python -m tests.simulated.virtual.outages --histories N --seed S`` runs N histories from seed S.
"""

import functools
import math
from dataclasses import dataclass, field
from random import Random
from unittest import mock

from msgspec.structs import replace

from appliance.common.ids import NodeName
from appliance.protocol.settings import Consensus, Delivery, Privacy, Rounds
from appliance.protocol.study import Study
from tests.simulated.virtual.certificates import expire_certificate, renew_certificate
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.histories import HistoryResult, main, play
from tests.simulated.virtual.operators import start, toy_study

MODULE = "tests.simulated.virtual.outages"
SHORT_DEADLINE_S, LONG_DEADLINE_S = 100.0, 4 * 3600.0
LONG_EVERY = 200
"""One in so many histories has a round of more than an hour. It takes as much processor time as dozens of others."""
RECONNECT_S = 8.0
"""The part of a grace period that an outage leaves for the site to reconnect."""


async def cut_off(cluster: Cluster, site: NodeName, seconds: float) -> None:
    cluster.network.partition([site], cluster.configs)
    await cluster.run(seconds)
    cluster.network.restore(site)


async def crash(cluster: Cluster, site: NodeName, seconds: float) -> None:
    cluster.kill(site)
    await cluster.run(seconds)
    cluster.start(site)


async def restart(cluster: Cluster, site: NodeName, seconds: float) -> None:
    await cluster.stop(site)
    await cluster.run(seconds)
    cluster.start(site)


async def restart_trainer(cluster: Cluster, site: NodeName, seconds: float) -> None:
    cluster[site]._services.trainer.gone = True
    await cluster.run(seconds)
    cluster[site]._services.trainer.gone = False


async def flap(cluster: Cluster, site: NodeName, seconds: float) -> None:
    await cut_off(cluster, site, seconds)
    await cluster.run(min(seconds, 20.0) + RECONNECT_S)
    await cut_off(cluster, site, seconds)


SHORT_OUTAGES = {"is cut off": cut_off, "crashes": crash, "restarts": restart, "restarts its trainer": restart_trainer}
SHORT_OUTAGES["has a flapping link"] = flap
EVENTS = [*SHORT_OUTAGES, "queues its job", "lets its certificate expire"]
FAILURES = [None, "stays down", "loses its trainer", "never finishes"]


@dataclass
class History:
    """The studies and events that a seed generates, and what a run records.

    Attributes:
        events: each has a site, an action, a delay, and a duration as a fraction of the longest that is tolerated.
        failure: a site, and how it fails permanently after the events; None if it does not.
        queued_s: the time for which each site's next job is queued.
        excused: for each site, the first and the last round that may lack it.
    """

    seed: int
    nodes: int
    deadline_s: float
    studies: list[Study]
    events: list[tuple[NodeName, str, float, float]]
    failure: tuple[NodeName, str | None]
    queued_s: dict[NodeName, float] = field(default_factory=dict)
    excused: list[tuple[NodeName, int, float]] = field(default_factory=list)

    @classmethod
    def from_seed(cls, seed: int) -> "History":
        """Generate the history of a seed."""
        random, is_long = Random(f"outages {seed}"), seed % LONG_EVERY == LONG_EVERY - 1
        names = [f"node{number}" for number in range(random.choice((4, 4, 5)))]
        deadline_s, studies = LONG_DEADLINE_S if is_long else SHORT_DEADLINE_S, []
        for name in ("a", "b"):
            count = random.randint(3, len(names)) if name == "a" else random.choice((3, 3, 4))
            sites = tuple(sorted(random.sample(names, count)))
            study = toy_study(name, exchange=random.choice(("sum", "sum", "sealed")))
            privacy = Privacy(study.privacy.exchange, **({"sites": sites} if random.random() < 0.8 else {}))
            quorum = random.choice((None, len(privacy.sites or names)))
            rounds = Rounds(last=3 if name == "a" else 1, quorum=quorum, interval_s=0.0, deadline_s=deadline_s)
            studies.append(replace(study, privacy=privacy, rounds=rounds))
        events = [
            (random.choice(names), random.choice(EVENTS), random.uniform(0, 4), random.uniform(0.1, 1))
            for _ in range(random.randint(1, 2))
        ]
        failure = random.choice(studies[0].privacy.sites or names), random.choice(FAILURES)
        if is_long:
            site = random.choice(studies[0].privacy.sites or names)
            events, failure = (
                [(site, "queues its job", 0.0, 0.6), (site, random.choice([*SHORT_OUTAGES]), 0, 0.2)],
                (site, None),
            )
        return cls(seed, len(names), deadline_s, studies, events, failure)

    def training_s(self, random: Random, site: NodeName) -> float:
        queued_s = self.queued_s.get(site, 0.0)
        if queued_s < self.deadline_s:
            self.queued_s.pop(site, None)
        return queued_s + random.uniform(0.5, 3.0)

    def __str__(self) -> str:
        studies = [f"{each.name}: {each.privacy} {each.rounds}" for each in self.studies]
        return "\n".join([f"{self.nodes} nodes", *studies, *map(str, self.events), str(self.failure)])


def _is_finished(cluster: Cluster, study: Study) -> bool:
    states = [node._core.studies.by_name.get(study.name) for node in cluster.up.values()]
    return any(state is not None and state.state == "finished" for state in states)


async def _play_event(history: History, cluster: Cluster, site: NodeName, action: str, fraction: float) -> None:
    if action in SHORT_OUTAGES:
        await SHORT_OUTAGES[action](cluster, site, fraction * (history.deadline_s / 5 - RECONNECT_S))
    elif action == "queues its job":
        history.queued_s[site] = fraction * history.deadline_s / 2
        await cluster.until(lambda: site not in history.queued_s or _is_idle(history, cluster), history.deadline_s)
    else:
        first = len(cluster.lineage)
        expire_certificate(cluster, site, 6.0)
        await cluster.run(6 + 20 * fraction)
        renew_certificate(cluster, site)
        await cluster.until(
            lambda: all(site in cluster[name]._monitor.peers.live for name in cluster.up.keys() - {site})
        )
        history.excused.append((site, first, len(cluster.lineage)))
    # No round has two events, which together could take longer than its deadline.
    rounds = len(cluster.lineage)
    await cluster.until(lambda: len(cluster.lineage) > rounds or _is_idle(history, cluster), history.deadline_s)
    await cluster.until(lambda: len(cluster.up) == history.nodes)


def _is_idle(history: History, cluster: Cluster) -> bool:
    return all(_is_finished(cluster, study) for study in history.studies)


def _fail(history: History, cluster: Cluster, site: NodeName, failure: str) -> None:
    history.excused.append((site, len(cluster.lineage), math.inf))
    if failure == "stays down":
        cluster.kill(site)
    elif failure == "loses its trainer":
        cluster[site]._services.trainer.gone = True
    else:
        history.queued_s[site] = 1e6


def _check_participation(history: History, cluster: Cluster) -> None:
    for study in history.studies:
        sites = set(study.privacy.sites or cluster.configs)
        for model in (each for each in cluster.lineage if each.study == study.name and each.updates):
            excused = sites & {site for site, first, last in history.excused if first <= model.round <= last}
            if not study.privacy.sites:  # it begins without waiting for all approvals
                excused |= {site for site, reason in model.absent.items() if reason == "approval"}
            assert model.absent.keys() <= excused, f"round {model.round} lacks {model.absent}"
            assert len(sites - excused) <= model.updates <= len(sites), f"round {model.round}: {model.updates} updates"


async def _run_history(history: History, cluster: Cluster) -> str:
    await cluster.until(lambda: _is_finished(cluster, toy_study("toy")) and len(cluster.up) == history.nodes)
    for study in history.studies:
        await start(cluster, (study.privacy.sites or ("node0",))[0], study)
    await cluster.until(lambda: cluster.lineage[-1].study != "toy")
    for site, action, delay_s, fraction in history.events:
        await cluster.run(delay_s)
        cluster.note(f"=== {site} {action}")
        await _play_event(history, cluster, site, action, fraction)
    site, failure = history.failure
    if failure is not None:
        cluster.note(f"=== {site} {failure}")
        _fail(history, cluster, site, failure)

    def can_run(study: Study) -> bool:
        sites = set(study.privacy.sites or cluster.configs)
        return failure is None or len(sites - {site}) >= study.updates_needed(len(sites))

    # A site that never finishes costs each of its rounds the deadline.
    limit_s = history.deadline_s * (9 if failure == "never finishes" else 1.5)
    await cluster.until(lambda: all(_is_finished(cluster, each) for each in history.studies if can_run(each)), limit_s)
    _check_participation(history, cluster)
    has_yielded = not _is_finished(cluster, history.studies[0]) and _is_finished(cluster, history.studies[1])
    outcome = "a blocked study yielded" if has_yielded else "all finished" if _is_idle(history, cluster) else "blocked"
    return outcome + (", with a round of hours" if max(each.duration_s for each in cluster.lineage) > 3600 else "")


def run_history(seed: int) -> HistoryResult:
    history = History.from_seed(seed)
    settings = {
        "nodes": history.nodes,
        "seed": seed,
        "consensus": Consensus(heartbeat_interval_s=1.0, election_timeout_s=3.0),
        "rounds": Rounds(last=1, interval_s=0.0),
        "delivery": Delivery(window_s=0.1),
        "privacy": Privacy("sealed"),
        "training_s": history.training_s,
    }
    with mock.patch.multiple("tests.simulated.virtual.cluster", TICK_S=0.5, CHECK_INTERVAL_S=0.5):
        return play(HistoryResult(MODULE, seed, str(history)), functools.partial(_run_history, history), **settings)


if __name__ == "__main__":
    main(MODULE, __doc__, run_history)
