"""What ``test_study_sites.py`` shares with other tests."""

from msgspec.structs import replace

from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.operators import toy_study

DEADLINE_S = 20.0


def study_of(name, sites=None, *, last=2, exchange="sum", **rounds):
    study = toy_study(name, exchange=exchange)
    privacy = replace(study.privacy, sites=sites) if sites else study.privacy
    return replace(study, privacy=privacy, rounds=Rounds(last=last, interval_s=0.0, deadline_s=DEADLINE_S, **rounds))


def idle_cluster(folder, **settings):
    return running(folder, rounds=Rounds(last=1, interval_s=0.0), **settings)


def view(cluster, node, name):
    return next((each for each in cluster[node].status().studies if each.name == name), None)


async def until_finished(cluster, name, within_s=120.0):
    def is_finished(node):
        state = node._core.studies.by_name.get(name)
        return state is not None and state.state == "finished"

    await cluster.until(lambda: cluster.up and all(map(is_finished, cluster.up.values())), within_s)


def trained(cluster, name):
    return [model for model in cluster.lineage if model.study == name and model.updates]
