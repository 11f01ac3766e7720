"""What ``test_studies.py`` shares with other tests."""

from appliance.common.ids import StudyName
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import Cluster

SHORT = Rounds(last=2, interval_s=0, deadline_s=60)


def lineage(cluster: Cluster, study: StudyName) -> list[GlobalModel]:
    """Return the committed results of a study."""
    return [model for model in cluster.lineage if model.study == study]


def states(cluster: Cluster) -> list[dict[StudyName, str]]:
    """Return the study states on each running node; empty for a node that is still starting."""
    nodes = [process.node for process in cluster.processes.values()]
    return [{} if node is None else {info.view.name: info.view.state for info in node.studies()} for node in nodes]


async def wait_until_finished(cluster: Cluster, *studies: StudyName) -> None:
    """Wait until all running nodes show these studies as finished."""

    def are_finished() -> bool:
        replicated = [node._core.studies.by_name.get(name) for node in cluster.up.values() for name in studies]
        if any(state is not None and state.state != "finished" for state in replicated):
            return False  # building the views at every step is slow
        return all(seen.get(name) == "finished" for seen in states(cluster) for name in studies)

    await cluster.until(are_finished)
