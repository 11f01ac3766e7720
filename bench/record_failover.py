"""Kills the leader of a real cluster in mid-round and renders the failover as the README's animation.

    python -m bench.record_failover docs/kill-the-leader.svg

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
from appliance.common.settings import Delivery
from appliance.config.cluster_init import create_cluster
from appliance.local.cluster import LocalCluster, NodeProcess, interruptible
from appliance.local.cluster_checks import all_have, elections, leader_of_all, trains_again, until
from appliance.local.demo.scenario import PAPERS, plan
from appliance.operator.views import Status
from bench.failover_animation import Recording, draw

NODES = 5
SOME_ROUNDS = 5
UPDATES_BEFORE_KILL = 3
SEEN_S = 0.3
"""The delay before the kill, which keeps the last received update visible in the animation."""


def main() -> None:
    """Record a failover and write the SVG."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("svg", type=Path, help="the file to write")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="p2pfl-kill-", ignore_cleanup_errors=True) as folder, interruptible():
        # Only the sealed exchange shows when the leader has received each node's update.
        settings = replace(plan(NODES, stays=True), privacy=PAPERS, delivery=Delivery(window_s=1.5))
        files = create_cluster(Path(folder) / "cluster", settings)
        with LocalCluster.running(files) as cluster, ThreadPoolExecutor(NODES) as pool:
            recording = None
            while recording is None:
                until(lambda: leader_of_all(cluster, SOME_ROUNDS), f"{SOME_ROUNDS} rounds")
                recording = Recorder(cluster, pool).record()
    arguments.svg.write_text(draw(recording))
    print(recording, file=sys.stderr)


class Recorder:
    """Polls all nodes during a round in which the leader is killed."""

    def __init__(self, cluster: LocalCluster, pool: ThreadPoolExecutor) -> None:
        self._cluster = cluster
        self._pool = pool
        self._states: dict[NodeName, Status] = {}
        self._round: Round = 0
        self._trained: dict[NodeName, float] = {}
        self._received: dict[NodeName, float] = {}
        """The time when the leader received each node's update, from the senders' status: the leader can't attribute
        updates to nodes."""

    def record(self) -> Recording | None:
        """Wait for a new round, kill the leader once it has a few updates, and poll until the round is committed.

        If the old leader had already committed the round, restart it and return None.
        """
        leader = until(self._next_round, "a new round")
        opened = time.time()
        until(lambda: self._look() and len(self._received) >= UPDATES_BEFORE_KILL, "some updates")
        time.sleep(SEEN_S)
        self._look()
        killed = time.time()
        leader.kill()
        before, self._received = self._received, {}
        successor = until(lambda: self._successor(leader), "a new leader")
        elected = max(
            each.at for each in elections(successor) if each.node == successor.name and each.after == "leader"
        )
        until(lambda: self._look() and all_have(self._round, self._states.values()), "the round's commit")
        model = successor.lineage()[self._round]
        if model.leader != successor.name:
            leader.start()
            return None
        return Recording(
            nodes=[node.name for node in self._cluster.nodes],
            round=self._round,
            leader=leader.name,
            successor=successor.name,
            opened_s=opened - killed,
            elected_s=elected - killed,
            committed_s=model.committed_at - killed,
            updates=model.updates,
            trained={node: at - killed for node, at in self._trained.items()},
            received={node: at - killed for node, at in before.items()},
            received_again={node: at - killed for node, at in self._received.items()},
        )

    def _next_round(self) -> NodeProcess | None:
        """Return the leader if all nodes are training in the same round, else None."""
        self._look()
        rounds = {state.round for state in self._states.values()}
        training = all(state.progress is not None for state in self._states.values())
        if len(rounds) != 1 or not training:
            return None
        self._round = rounds.pop()
        self._trained.clear()
        self._received.clear()
        return next(node for node in self._cluster.nodes if node.name == self._states[node.name].leader)

    def _successor(self, dead: NodeProcess) -> NodeProcess | None:
        self._look()
        name = next((name for name, state in self._states.items() if state.role == "leader"), dead.name)
        return None if name == dead.name else self._cluster[name]

    def _look(self) -> bool:
        """Poll every node's status once and record new events."""
        running = [node for node in self._cluster.nodes if node.is_running]
        seen = self._pool.map(lambda node: node.status(), running)
        self._states = {node.name: state for node, state in zip(running, seen, strict=True) if state is not None}
        now = time.time()
        for name, state in self._states.items():
            if trains_again(state):
                raise OperatorError(f"{name} trained twice for round {self._round}")
            if state.update is not None and state.update.round == self._round:
                self._trained.setdefault(name, now)
            has_receipt = any(
                wait.reason.startswith(f"waiting for round {self._round} to close") for wait in state.waiting
            )
            if has_receipt and state.leader in self._states:
                self._received.setdefault(name, now)
        return True


if __name__ == "__main__":
    try:
        main()
    except OperatorError as error:
        sys.exit(f"record_failover: {error}")
