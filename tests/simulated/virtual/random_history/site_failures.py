"""Faults of one site: outages that no round may notice, and failures that are never repaired."""

import functools
import math

from appliance.aggregation.counts import Counts
from appliance.common.quorum import max_byzantine, quorum
from tests.simulated.virtual import outages, site_faults
from tests.simulated.virtual.certificates import expire_certificate, renew_certificate
from tests.simulated.virtual.operators import start, toy_study
from tests.simulated.virtual.random_history.history import History, NoTargetError


async def _short_outage(outage, history: History) -> None:
    tolerated_s = history.deadline_s / 5 - outages.RECONNECT_S
    await outage(history.cluster, history.site(), history.random.uniform(0.1, 1) * min(tolerated_s, 60.0))


async def _queue_job(history: History) -> None:
    history.queued_s[history.site()] = history.random.uniform(0.26, 0.4) * history.deadline_s


async def _expire_certificate(history: History) -> None:
    cluster = history.cluster
    site = history.site()
    authority = history.anchors and history.anchors.authorities[site]
    first = len(cluster.lineage)
    expire_certificate(cluster, site, 6.0, authority)
    await cluster.run(history.random.uniform(8, 16))
    renew_certificate(cluster, site, authority)
    await cluster.run(5)
    await cluster.until(lambda: all(site in cluster[name]._monitor.peers.live for name in cluster.up.keys() - {site}))
    history.excused.append((site, first, len(cluster.lineage)))


SHORT_OUTAGES = {
    "short partition": functools.partial(_short_outage, outages.cut_off),
    "short crash": functools.partial(_short_outage, outages.crash),
    "short restart": functools.partial(_short_outage, outages.restart),
    "short restart of a trainer": functools.partial(_short_outage, outages.restart_trainer),
    "flapping link": functools.partial(_short_outage, outages.flap),
    "queued job": _queue_job,
    "expired certificate": _expire_certificate,
}


async def _slow_down(history: History) -> None:
    seconds = history.random.uniform(1.2, 2.5) * history.deadline_s
    site_faults.slow_down_training(history.cluster, history.site(), seconds, step_s=1.0)


async def _hang(deadlines: float, history: History) -> None:
    hang_s = history.random.uniform(0.3, 1) * deadlines * history.deadline_s
    site_faults.slow_down_training(history.cluster, history.site(), 3.0, step_s=1.0, hang_s=hang_s)


SLOW_SITES = {
    "very slow site": _slow_down,
    "hung site that is restarted": functools.partial(_hang, 1.2),
}
"""No round of a study with ``max_training_s`` may lack such a site."""
HUNG_SITES = {"hung site": functools.partial(_hang, 6.0)}


async def _leave(history: History) -> None:
    """Kill a site, unless consensus needs it. Half of the time, it has just started a study."""
    voters = len(history.members)
    if voters - 1 < quorum(voters, max_byzantine(voters)):
        raise NoTargetError
    site = history.site()
    if history.random.random() < 0.5:
        await start(history.cluster, site, toy_study("orphan", None))
        history.acknowledged.add("orphan")
    history.failed.add(site)
    history.cluster.kill(site)


async def _lose_trainer(history: History) -> None:
    site = history.site()
    history.failed.add(site)
    history.cluster[site]._services.trainer.gone = True


async def _never_finish(history: History) -> None:
    site = history.site()
    history.failed.add(site)
    history.queued_s[site] = math.inf


async def _repeat_model(history: History) -> None:
    for site in history.running:
        history.lying.add(site)
        site_faults.scale_updates(history.cluster, site, 0.0)


async def _claim_rows(history: History) -> None:
    site = history.site()
    history.lying.add(site)
    rows = history.random.choice((1, 10**6, round(10 ** history.random.uniform(0, 6))))
    site_faults.claim_rows(history.cluster, site, rows)


async def _send_garbage(history: History) -> None:
    cluster = history.cluster
    random = history.random
    site = history.site()
    history.lying.add(site)
    kind = random.choice(("words", "words", "update", "update", "metrics"))
    cluster.note(f"=== {site} sends false {kind}")
    if kind == "metrics":
        site_faults.claim_metrics(cluster, site, lambda _: Counts.of(10**6, random.randrange(10**6), random.random()))
    elif kind == "words":
        site_faults.mask_garbage(cluster, site)
    else:
        site_faults.scale_updates(cluster, site, random.choice((-1e3, 1e30, math.nan)))


LASTING_FAILURES = {
    "leave": _leave,
    "lose the trainer": _lose_trainer,
    "never finish": _never_finish,
    "repeat the model": _repeat_model,
    "claim other rows": _claim_rows,
    "send garbage": _send_garbage,
}
