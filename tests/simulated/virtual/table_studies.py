"""A consortium without a first study, with a table at each site, and the built-in studies on that table."""

import contextlib
from unittest import mock

import numpy as np
from msgspec.structs import replace

from appliance.protocol.settings import Consensus, Data, Delivery, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.consortium import Consortium

ROWS = 150
CONSENSUS = Consensus(heartbeat_interval_s=1.0, election_timeout_s=3.0)
_MODEL = {"label": "y", "classes": ["0", "1"], "numbers": ["x"], "split": {"group": "id"}}
_COUNT = {"numbers": ["x"], "categories": {"y": [0, 1]}, "analyses": [{"method": "count", "by": "y"}]}
TASKS = {
    "toy": TOY,
    "network": TaskSettings("tabular", "table", options={**_MODEL, "hidden": [4]}),
    "trees": TaskSettings("tabular", "table", options={**_MODEL, "model": "trees", "trees": {"max_depth": 2}}),
    "count": TaskSettings("statistics", "table", kind="analysis", options=_COUNT),
}


def study(name, task="toy", last=2, *, privacy=Privacy("sum"), **rounds):  # noqa: B008 - Privacy is immutable
    rounds.setdefault("deadline_s", 30.0)
    if task != "count":
        rounds = {"last": last, "interval_s": 0.0, **rounds}
    delivery = Delivery(window_s=0.1) if privacy.exchange == "sealed" else Delivery()
    return Study(name, task=TASKS[task], rounds=Rounds(**rounds), privacy=privacy, delivery=delivery)


def export_table(cluster, site, rows=ROWS):
    """Replace a site's table atomically. A larger table begins with the rows of a smaller one."""
    values = np.random.default_rng(int(site.removeprefix("node"))).normal(size=(rows, 2))
    lines = [f"{site}-{number},{x:.4f},{int(x > noise / 2)}\n" for number, (x, noise) in enumerate(values)]
    export = cluster.folder / "export"
    export.write_text("id,x,y\n" + "".join(lines))
    return export.rename(cluster.folder / f"{site}.csv")


def prepare_sites(cluster, asking=()):
    """Give each site its table and no first study, from its next start."""
    for site, config in list(cluster.configs.items()):
        data = {**config.data, "table": Data("table", export_table(cluster, site))}
        studies = replace(config.studies, first=None, accept="ask" if site in asking else "all")
        cluster.configure([site], data=data, studies=studies)


def slow_ticks():
    """Save processor time. Commits are still checked when they happen."""
    return mock.patch.multiple("tests.simulated.virtual.cluster", TICK_S=0.5, CHECK_INTERVAL_S=0.5)


@contextlib.asynccontextmanager
async def consortium(folder, founders=4, spare=0, *, asking=()):
    """Yield the cluster and its trust anchors. The spare nodes can be admitted later."""
    with slow_ticks():
        async with running(folder, nodes=founders + spare, start=False, consensus=CONSENSUS) as cluster:
            names = sorted(cluster.configs)[:founders]
            anchors = Consortium(cluster)
            anchors.found(names)
            prepare_sites(cluster, asking)
            cluster.start(*names)
            await cluster.wait_for_leader()
            await cluster.run(1)
            yield cluster, anchors


def leading_core(cluster):
    """Return the core of the leader, or of the most advanced node while there is none."""
    cores = [node._core for node in cluster.up.values()]
    return max(cores, key=lambda core: (core.studies.next_round, core.is_leading, core.term))


def states(cluster):
    return dict(leading_core(cluster).studies.by_name) if cluster.up else {}


def is_finished(cluster, *names):
    finished = {name for name, state in states(cluster).items() if state.state == "finished"}
    return finished.issuperset(names)
