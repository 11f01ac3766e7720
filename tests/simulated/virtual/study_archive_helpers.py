"""What ``test_study_archive.py`` shares with other tests."""

import contextlib

from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Models, Rounds
from tests.simulated.virtual.analyses import add_tables
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.operators import submit_request

THREE_ROUNDS = Rounds(last=3, interval_s=0.0)


@contextlib.asynccontextmanager
async def consortium(folder, rounds=THREE_ROUNDS, **settings):
    async with running(folder, nodes=4, start=False, rounds=rounds, **settings) as cluster:
        Consortium(cluster).found()
        add_tables(cluster)
        cluster.configure(cluster.configs, models=Models(keep=2, hourly=0, daily=0))
        cluster.start()
        await cluster.wait_for_round(1)
        if rounds.last:
            await finished(cluster, "toy")
        yield cluster


def views(cluster, site):
    return {each.view.name: each.view for each in cluster[site].studies()}


def archived(cluster, site):
    return {each.view.name: each.view for each in cluster[site].archived_studies()}


async def finished(cluster, study):
    def is_finished(site):
        return study in views(cluster, site) and views(cluster, site)[study].state == "finished"

    await cluster.until(lambda: all(map(is_finished, cluster.up)))


async def delete(cluster, study="toy", by="node0"):
    await submit_request(cluster, by, SetStudyState(study, "delete"))
    await cluster.until(lambda: not any(study in views(cluster, site) for site in cluster.up))


async def catch_up(cluster, site):
    """Start a node, and wait until it has applied what the others have."""
    state = next(iter(cluster.up.values()))._core.snapshot
    cluster.start(site)
    await cluster.until(lambda: site in cluster.up and cluster[site]._core.snapshot() == state())


async def restart(cluster, site):
    cluster.kill(site)
    await catch_up(cluster, site)
