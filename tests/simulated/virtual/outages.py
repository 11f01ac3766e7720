"""Short outages of one site."""

from appliance.common.ids import NodeName
from tests.simulated.virtual.cluster import Cluster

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
