"""Kills the leader of a real cluster in mid-round and renders the failover as the README's animation.

    python -m bench.record_failover docs/images/kill-the-leader.svg

Five node processes train on the embedded digits, as in ``p2pfl-node demo --stay``, but with the paper's sealed
exchange. All times in the animation are measured in this run, and it plays in real time.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, Round
from appliance.demo.cluster import LocalCluster, NodeProcess, exit_on_interrupt
from appliance.demo.cluster_checks import agreed_leader, all_have_version, fetch_elections, is_retraining, wait_until
from appliance.demo.scenario import PAPER_PRIVACY, demo_plan
from appliance.node.membership.cluster_init import create_cluster
from appliance.protocol.settings import Delivery
from appliance.sdk.views.status import Status
from bench.failover_animation import Recording, render_svg

NODES = 5
WARM_UP_ROUNDS = 5
UPDATES_BEFORE_KILL = 3
KILL_DELAY_S = 0.3
"""The delay before the kill, which keeps the last received update visible in the animation."""


def main() -> None:
    """Record a failover and write the SVG."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("svg", type=Path, help="the file to write")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-kill-", ignore_cleanup_errors=True) as directory,
        exit_on_interrupt(),
    ):
        # Only the sealed exchange shows when the leader has received each node's update.
        settings = replace(demo_plan(NODES, interactive=True), privacy=PAPER_PRIVACY, delivery=Delivery(window_s=1.5))
        files = create_cluster(Path(directory) / "cluster", settings)
        with LocalCluster.running(files) as cluster, ThreadPoolExecutor(NODES) as pool:
            recording = None
            while recording is None:
                wait_until(lambda: agreed_leader(cluster, WARM_UP_ROUNDS), f"{WARM_UP_ROUNDS} rounds")
                recording = Recorder(cluster, pool).record()
    arguments.svg.write_text(render_svg(recording))
    print(recording, file=sys.stderr)


class Recorder:
    """Polls all nodes during a round in which the leader is killed."""

    def __init__(self, cluster: LocalCluster, pool: ThreadPoolExecutor) -> None:
        self._cluster = cluster
        self._pool = pool
        self._statuses: dict[NodeName, Status] = {}
        self._round: Round = 0
        self._trained: dict[NodeName, float] = {}
        self._received: dict[NodeName, float] = {}
        """The time when the leader received each node's update, from the senders' status: the leader can't attribute
        updates to nodes."""

    def record(self) -> Recording | None:
        """Wait for a new round, kill the leader once it has a few updates, and poll until the round is committed.

        If the old leader had already committed the round, restart it and return None.
        """
        leader = wait_until(self._next_round, "a new round")
        opened_at = time.time()
        wait_until(lambda: self._poll() and len(self._received) >= UPDATES_BEFORE_KILL, "some updates")
        time.sleep(KILL_DELAY_S)
        self._poll()
        killed_at = time.time()
        leader.kill()
        received_before, self._received = self._received, {}
        successor = wait_until(lambda: self._successor(leader), "a new leader")
        elected_at = max(
            event.at for event in fetch_elections(successor) if event.node == successor.name and event.after == "leader"
        )
        wait_until(
            lambda: self._poll() and all_have_version(self._round, self._statuses.values()), "the round's commit"
        )
        model = successor.lineage()[self._round]
        if model.leader != successor.name:
            leader.start()
            return None
        return Recording(
            nodes=[node.name for node in self._cluster.nodes],
            round=self._round,
            leader=leader.name,
            successor=successor.name,
            opened_s=opened_at - killed_at,
            elected_s=elected_at - killed_at,
            committed_s=model.committed_at - killed_at,
            updates=model.updates,
            trained={node: at - killed_at for node, at in self._trained.items()},
            received={node: at - killed_at for node, at in received_before.items()},
            received_again={node: at - killed_at for node, at in self._received.items()},
        )

    def _next_round(self) -> NodeProcess | None:
        """Return the leader if all nodes are training in the same round, else None."""
        self._poll()
        rounds = {status.round for status in self._statuses.values()}
        training = all(status.progress is not None for status in self._statuses.values())
        if len(rounds) != 1 or not training:
            return None
        self._round = rounds.pop()
        self._trained.clear()
        self._received.clear()
        return next(node for node in self._cluster.nodes if node.name == self._statuses[node.name].leader)

    def _successor(self, old_leader: NodeProcess) -> NodeProcess | None:
        self._poll()
        name = next((name for name, status in self._statuses.items() if status.role == "leader"), old_leader.name)
        return None if name == old_leader.name else self._cluster[name]

    def _poll(self) -> bool:
        """Poll every node's status once and record new events."""
        running = [node for node in self._cluster.nodes if node.is_running]
        statuses = self._pool.map(lambda node: node.status(), running)
        self._statuses = {
            node.name: status for node, status in zip(running, statuses, strict=True) if status is not None
        }
        now = time.time()
        for name, status in self._statuses.items():
            if is_retraining(status):
                raise OperatorError(f"{name} trained twice for round {self._round}")
            if status.update is not None and status.update.round == self._round:
                self._trained.setdefault(name, now)
            has_receipt = any(
                wait.reason.startswith(f"waiting for round {self._round} to close") for wait in status.waiting
            )
            if has_receipt and status.leader in self._statuses:
                self._received.setdefault(name, now)
        return True


if __name__ == "__main__":
    try:
        main()
    except OperatorError as error:
        sys.exit(f"record_failover: {error}")
