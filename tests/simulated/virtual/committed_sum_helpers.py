"""What ``test_committed_sum.py`` shares with other tests."""

from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.cluster import Cluster

SETTINGS = {"privacy": Privacy("sum"), "rounds": Rounds(interval_s=0.0, deadline_s=10.0)}


async def commit_masked_sum(cluster: Cluster):
    """Wait for a masked sum and block its unmasking. Return the leader, and a function that unblocks it."""
    leader = await cluster.wait_for_leader()
    overrides = vars(cluster[leader]._dispatcher.handlers.secagg.aggregator)
    overrides["advance"] = lambda: None
    await cluster.until(lambda: cluster[leader]._core.studies.masked_sum)
    await cluster.run(1)
    return leader, lambda: overrides.pop("advance")
