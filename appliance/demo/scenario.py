"""The scripted demo: its cluster settings and its steps. Each step has a timeout and fails with a one-line error."""

import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, Round, Term
from appliance.demo.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.demo.cluster_checks import (
    all_have_version,
    fetch_elections,
    is_retraining,
    most_complete_lineage,
    wait_until,
)
from appliance.demo.display import ConsoleDisplay
from appliance.demo.role_timeline import Timeline
from appliance.node.membership.cluster_init import ClusterPlan, default_privacy
from appliance.protocol.settings import Aggregation, Consensus, Data, Delivery, Envelopes, Privacy, Rounds, Training
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import Status, UpdateView

PAPER_PRIVACY = Privacy(exchange="sealed", trusted_sites=True)
"""The update exchange of Behera et al.: each update is encrypted to the aggregator, which can read it."""


def demo_plan(nodes: int, mnist: Path | None = None, *, interactive: bool = False) -> ClusterPlan:
    """Return the plan for a demo cluster on free ports.

    Args:
        mnist: the MNIST directory, or None to use the bundled digits.
        interactive: tune for the interactive demo: a round takes about three seconds, and accuracy keeps rising for
            minutes. It uses secure aggregation, like clusters from ``p2pfl-node init``. The scripted demo uses
            ``PAPER_PRIVACY`` instead.
    """
    rounds = Rounds(interval_s=0.0, deadline_s=60.0, grace_s=0.0)
    privacy = PAPER_PRIVACY
    delivery = Delivery(window_s=0.2)
    if interactive:
        rounds = Rounds(interval_s=3.0, deadline_s=20.0, grace_s=0.0)
        privacy = default_privacy(nodes)
        delivery = Delivery()
        training = Training(epochs=1, batch_size=32, learning_rate=1e-5)
    elif mnist:
        training = Training()
    else:
        # The dataset is small, so use many epochs to make a round long enough to watch and to kill the leader in.
        training = Training(epochs=15, batch_size=32)

    return ClusterPlan(
        nodes=nodes,
        base_port=find_free_base_port(nodes),
        name="demo",
        data=Data(source="mnist" if mnist else "digits", path=mnist),
        rounds=rounds,
        training=training,
        delivery=delivery,
        privacy=privacy,
    )


def with_paper_design(plan: ClusterPlan) -> ClusterPlan:
    """Return the plan with the settings of ``ansible/inventory.paper``. It keeps its data and its pace."""
    return replace(
        plan,
        consensus=Consensus(engine="raftos"),
        envelopes=Envelopes(key_rounds=1_000_000),  # a leader keeps its key for its whole period
        aggregation=Aggregation(most_drop=1.0),
        delivery=replace(plan.delivery, mode="broadcast"),
        privacy=PAPER_PRIVACY,
    )


T = TypeVar("T")

POLL_INTERVAL_S = 0.05
STEP_TIMEOUT_S = 120.0
"""Timeout for each step and each round: twice the demo's round deadline."""
ROUNDS_BEFORE_KILL = 2


class DemoScenario:
    """One run of the scripted demo. ``run`` raises OperatorError as soon as a step fails."""

    def __init__(self, cluster: LocalCluster, rounds: int, display: ConsoleDisplay) -> None:
        """``rounds`` is the total number of rounds, including those in which a leader is killed or resigns."""
        self._cluster = cluster
        self._rounds = rounds
        self._display = display
        self._pool = ThreadPoolExecutor(max_workers=len(cluster.nodes), thread_name_prefix="poll")
        self._statuses: dict[NodeName, Status | None] = {}
        self._version = -1  # the newest model version that was observed; the initial model has version 0

        self.timeline = Timeline([node.name for node in cluster.nodes], time.time())
        self.updates: dict[Round, dict[NodeName, UpdateView]] = defaultdict(dict)
        self.lineage: list[LineageEntry] = []
        self.election_s = 0.0
        self.recovery_s = 0.0
        self.killed_in_round = 0

    def run(self) -> None:
        """Run all steps."""
        leader = self._wait_until("a leader", self._agreed_leader)
        self._display.log(f"{leader} is elected leader and becomes the aggregator")
        self.wait_for_round(ROUNDS_BEFORE_KILL)

        victim = self._kill_leader_in_mid_round()
        self._wait_for_recovery()
        self._restart(victim)
        self.resign()

        self.wait_for_round(self._rounds)
        self._wait_until(f"{self._rounds} rounds on every node", self.is_finished)
        self.check_lineages()
        for node in self._cluster.nodes:
            self._collect_elections(node)
        self._stop()

    # --- steps -------------------------------------------------------------------------------------------------------

    def _kill_leader_in_mid_round(self) -> NodeProcess:
        """Kill the leader after it has received some, but not all, updates of a round."""

        def leader_with_partial_round() -> tuple[NodeProcess, int, int] | None:
            """Return the leader, its round and the number of updates that it has; None until it has an update."""
            name = self._agreed_leader()
            if name is None:
                return None
            status = self._cluster[name].status()
            if status is None or status.study_round is None:
                return None
            received = sum(wait.updates for wait in status.waiting)
            if not received:
                return None
            return self._cluster[name], status.study_round, received

        victim, round_, received = self._wait_until("a round with some updates received", leader_with_partial_round)
        self._collect_elections(victim)
        killed_at = time.time()
        victim.kill()

        self.killed_in_round = round_
        self.timeline.add(killed_at, victim.name, "dead", f"{victim.name} is killed")
        members = len(self._cluster.nodes)
        self._display.log(
            f"kill -9 {victim.name}, the leader, which has {received} of {members} updates of round {round_}",
            important=True,
        )
        return victim

    def _wait_for_recovery(self) -> None:
        """Wait until a new leader has committed the open round without any site retraining."""
        killed_at = time.monotonic()
        round_ = self.killed_in_round
        leader = self._wait_until("a new leader", self._agreed_leader)
        self.election_s = time.monotonic() - killed_at
        self._display.log(
            f"{leader} is leader after {self.election_s:.2f} s, and reopens round {round_}", important=True
        )

        self.wait_for_round(round_)
        self.recovery_s = time.monotonic() - killed_at
        self._display.log(f"recovered {self.recovery_s:.2f} s after the kill: nothing is lost", important=True)

    def _restart(self, victim: NodeProcess) -> None:
        victim.start()
        self.timeline.add(time.time(), victim.name, "follower", f"{victim.name} is restarted")
        self._display.log(f"{victim.name} is restarted")

        def caught_up() -> bool:
            newest = self._newest_model()
            have_all_trained = newest is not None and newest.updates == len(self._cluster.nodes)
            is_responding = self._statuses.get(victim.name) is not None
            return have_all_trained and is_responding

        self._wait_until(f"{victim.name} to rejoin", caught_up)
        self._display.log(f"{victim.name} has caught up and participates again")

    def resign(self) -> None:
        """Ask the leader to resign, as an operator would, and wait for the leader of a later term."""
        old_leader = self._wait_until("a leader", self._agreed_leader)
        old_term = self._term_of(old_leader)
        self.timeline.add(time.time(), old_leader, "leader", f"{old_leader} resigns")
        NodeApi(self._cluster[old_leader].config.state).resign()
        self._display.log(f"{old_leader} is asked to resign")

        def successor() -> NodeName | None:
            leader = self._agreed_leader()
            if leader is None or self._term_of(leader) <= old_term:
                return None
            return leader

        new_leader = self._wait_until("the next leader", successor)
        if new_leader == old_leader:  # with raftos, a leader that has resigned may campaign at once
            self._display.log(f"{new_leader} is elected again")
        else:
            self._display.log(f"{new_leader} is the new leader")

    def is_finished(self) -> bool:
        """Return whether every node has committed all rounds, and ``table_round`` has found a round to display."""
        return all_have_version(self._rounds, self._statuses.values()) and self.table_round() is not None

    def table_round(self) -> Round | None:
        """Return the latest evaluated round in which every node's update was observed, for Table I of Behera et al."""
        self._newest_model()  # refreshes the lineage
        evaluated = {model.round for model in self.lineage if model.metrics is not None}
        complete = {round_ for round_, updates in self.updates.items() if len(updates) == len(self._cluster.nodes)}
        return max(evaluated & complete, default=None)

    def check_lineages(self) -> None:
        """Raise OperatorError unless the nodes' lineages are prefixes of each other and cover all rounds."""
        lineages = {node.name: node.lineage() for node in self._cluster.nodes}
        shortest = min(len(lineage) for lineage in lineages.values())
        self.lineage = most_complete_lineage(lineages.values())

        for name, lineage in lineages.items():
            pairs = zip(lineage, self.lineage, strict=False)
            if any(model.digest != other.digest for model, other in pairs):
                raise OperatorError(f"the lineage of {name} differs from that of the other nodes")
        if shortest <= self._rounds:
            completed_rounds = shortest - 1  # a lineage starts with the initial model
            raise OperatorError(f"a node has only {completed_rounds} of {self._rounds} rounds")

    def _stop(self) -> None:
        codes = self._cluster.stop()
        failed = {name: code for name, code in codes.items() if code != 0}
        if failed:
            raise OperatorError(f"these nodes did not exit cleanly: {failed}")
        self._display.log("all nodes have stopped")

    # --- polling -----------------------------------------------------------------------------------------------------

    def wait_for_round(self, last: Round) -> None:
        """Wait until round ``last`` is committed. The timeout is per round, since the total depends on the machine."""
        while self._version < last:
            self._wait_for_next_round()

    def _wait_for_next_round(self) -> None:
        next_round = self._version + 1
        self._wait_until(f"round {next_round}", lambda: self._version >= next_round)

    def _wait_until(self, description: str, condition: Callable[[], T | None]) -> T:
        """Poll all nodes until ``condition`` returns a truthy value, and return that."""

        def poll_and_check() -> T | None:
            self.poll()
            return condition()

        return wait_until(poll_and_check, description, STEP_TIMEOUT_S, POLL_INTERVAL_S)

    def poll(self) -> None:
        """Fetch every node's status once, and display it along with any new events."""
        nodes = self._cluster.nodes
        reports = self._pool.map(lambda node: node.status(), nodes)
        self._statuses = {node.name: status for node, status in zip(nodes, reports, strict=True)}

        for name, status in self._responses().items():
            if is_retraining(status):
                raise OperatorError(f"{name} is retraining: its pending update was lost")
            if status.update is not None:
                self.updates[status.update.round][name] = status.update
        self._display.show_statuses(self._statuses)

        newest = self._newest_model()
        if newest is not None and newest.version > self._version:
            self._version = newest.version
            self._display.log(self._describe_commit(newest))

    def _responses(self) -> dict[NodeName, Status]:
        """Return the status of each node that responded to the last poll."""
        return {name: status for name, status in self._statuses.items() if status is not None}

    def _describe_commit(self, newest: LineageEntry) -> str:
        if newest.version == 0:
            return "the initial model is committed as version 0"

        # The newest model has no metrics yet: each round evaluates the model that it starts from.
        previous = self.lineage[-2]
        return (
            f"round {newest.study_round} is committed: {newest.updates} of {newest.members} updates; "
            f"version {newest.version - 1} has accuracy {previous.accuracy:.2%}"
        )

    def _newest_model(self) -> LineageEntry | None:
        """Return the newest model that any node has committed. If the model is new, fetch ``lineage`` again."""
        node_by_version = {status.model.version: name for name, status in self._responses().items() if status.model}
        if not node_by_version:
            return None

        newest_version = max(node_by_version)
        if newest_version == self._version and self.lineage:
            return self.lineage[-1]

        name = node_by_version[newest_version]
        try:
            self.lineage = self._cluster[name].lineage()
        except OperatorError:
            return None  # the node just died
        return self.lineage[-1] if self.lineage else None

    def _agreed_leader(self) -> NodeName | None:
        """Return the leader that all running nodes follow, or None if they don't agree."""
        responses = self._responses()
        leaders = {status.leader for status in responses.values()}
        running = {node.name for node in self._cluster.nodes if node.is_running}
        if len(leaders) != 1 or set(responses) != running:
            return None
        leader = leaders.pop()
        return leader if leader in running else None

    def _term_of(self, name: NodeName) -> Term:
        """Return the term of a node that responded to the last poll."""
        return self._responses()[name].term

    def _collect_elections(self, node: NodeProcess) -> None:
        self.timeline.add_elections(node.name, fetch_elections(node))

    def close(self) -> None:
        """Shut down the polling threads."""
        self._pool.shutdown(wait=False, cancel_futures=True)
