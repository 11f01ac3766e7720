"""p2pfl-node: five real node processes with the settings of ``init``, but no pause between rounds."""

import contextlib
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from appliance.common.errors import OperatorError
from appliance.demo.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, Privacy, Rounds, Training
from appliance.sdk.views.status import Status
from bench import isolation
from bench.peers.contender import BATCH_SIZE, LEARNING_RATE, PARTICIPANTS, ModelRecord, RunConfig


class P2pflNode:
    """p2pfl-node with one of its update exchange protocols."""

    has_aggregator = True
    recovery_timeout_s = 60.0

    def __init__(self, privacy: Privacy) -> None:
        self._privacy = privacy
        self.key = f"ours-{privacy.exchange}"
        self.title = f"p2pfl-node, {privacy.exchange}"

    def prepare(self) -> None:
        """Do nothing: p2pfl-node is already installed."""

    @contextmanager
    def running(self, job: RunConfig) -> Iterator["P2pflNodeRun"]:
        """Start five nodes."""
        plan = ClusterPlan(
            nodes=PARTICIPANTS,
            base_port=find_free_base_port(PARTICIPANTS),
            data=Data(source="mnist", path=job.data),
            rounds=Rounds(interval_s=0.0, deadline_s=120.0, grace_s=0.0),
            training=Training(learning_rate=LEARNING_RATE, batch_size=BATCH_SIZE),
            privacy=self._privacy,
        )
        with (
            isolation.kill_processes_on_exit(),
            LocalCluster.running(create_cluster(job.directory / "cluster", plan)) as cluster,
        ):
            yield P2pflNodeRun(cluster)


class P2pflNodeRun:
    """Five nodes and the models that they have committed."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._models: list[ModelRecord] = []
        self._killed: NodeProcess | None = None

    def models(self) -> Sequence[ModelRecord]:
        """Return the lineage from the first node that responds."""
        for node in self._cluster.nodes:
            status = node.status()
            if status is None or status.model is None:
                continue
            evaluated_count = sum(model.accuracy is not None for model in self._models)
            has_new_metrics = status.judged is not None and status.judged.version >= evaluated_count
            if status.model.version >= len(self._models) or has_new_metrics:
                with contextlib.suppress(OperatorError):
                    self._refresh_models(node)
            break
        return self._models

    def _refresh_models(self, node: NodeProcess) -> None:
        """Add new models, and the metrics of earlier ones, which arrive one round later."""
        wall_to_monotonic = time.monotonic() - time.time()
        lineage = node.lineage()
        if len(lineage) < len(self._models):
            return
        times = [model.at for model in self._models]
        times += [model.committed_at + wall_to_monotonic for model in lineage[len(times) :]]
        self._models = [
            ModelRecord(model.round, at, None if model.metrics is None else model.metrics.accuracy)
            for model, at in zip(lineage, times, strict=True)
        ]

    def failure(self) -> str:
        """Return the name and log tail of a node that exited unexpectedly; empty if none did."""
        for node in self._cluster.nodes:
            if not node.is_running and node is not self._killed:
                return f"{node.name} exited:\n{node.tail_log(15)}"
        return ""

    def kill_aggregator(self) -> str:
        """Kill the leader."""
        leaders = [node for node in self._cluster.nodes if _is_leader(node.status())]
        if not leaders:
            raise OperatorError("there is no leader to kill")
        self._killed = leaders[0]
        self._killed.kill()
        return "the leader"

    def describe_survivors(self) -> str:
        """Describe how many nodes are still running."""
        return f"{sum(node.is_running for node in self._cluster.nodes)} of {PARTICIPANTS} nodes run"

    def restart_aggregator(self) -> str:
        """Do nothing: the remaining nodes fail over automatically."""
        return ""


def _is_leader(status: Status | None) -> bool:
    return status is not None and status.role == "leader"
