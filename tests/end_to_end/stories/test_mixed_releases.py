"""Nodes of release 0.7 and of this checkout train together, and are upgraded one by one without losing a round."""

import contextlib
import random
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeVar

import pytest

from appliance import __version__
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.sdk.client import NodeApi
from tests.compatibility.releases.make_consortium import SCRIPT
from tests.compatibility.releases.released import ROOT, has_code, unpack_code
from tests.compatibility.releases.test_protocol import RELEASE_PROTOCOLS
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.release_nodes import (
    COMPARED_FIELDS,
    STUDY,
    WITHIN_S,
    Node,
    check_output,
    in_parallel,
    prepare_site,
    start_study,
)
from tests.ports import free_ports

RELEASE = "3f1efdde"
OLD, NEW = "0.7.0", __version__
OLD_PROTOCOL = RELEASE_PROTOCOLS[RELEASE]
HAS_NEW_PROTOCOL = PROTOCOL_VERSION > OLD_PROTOCOL
SIZE = 4
FINALIZE = "member finalize"
# Avoid rollbacks caused by random variation, and elections caused by load.
SETTINGS = 'privacy = { exchange = "sum", site_metrics = "shared" }\naggregation = { most_drop = 1.0 }'
TIMEOUTS = "[consensus]\nheartbeat_interval_s = 0.5\nelection_timeout_s = 3.0\n"
# The study trains on while nodes restart. A longer interval saves rounds that the test does not need.
LONG_STUDY = STUDY.replace("PRIVACY", SETTINGS).replace(
    "last = 200, interval_s = 0.5", "interval_s = 2.0, deadline_s = 40.0, grace_s = 2.0"
)
PRIVATE_STUDY = STUDY.replace("PRIVACY", SETTINGS.replace('"sum"', '"sum", epsilon = 8.0')).replace(
    "last = 200", f"last = 2, quorum = {SIZE}"
)
ANALYSIS = """name = "loans"
privacy = { exchange = "sum" }
[task]
kind = "analysis"
name = "statistics"
data = "loans"
options = { numbers = ["income"], analyses = [{ method = "summary" }] }
"""

T = TypeVar("T")


class MixedCluster:
    """Four nodes created by ``init`` of release 0.7. Each runs a trainer of its own version."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        code = {OLD: folder / OLD, NEW: ROOT}
        unpack_code(RELEASE, code[OLD], ("appliance", "p2pfl_node"))
        check_output(
            "init", folder / "cluster", "--nodes", str(SIZE), "--base-port", str(free_ports(10 * SIZE)), code=code[OLD]
        )
        self.nodes = [Node(folder / "cluster" / f"node{number}", code) for number in range(SIZE)]
        rng = random.Random(7)
        for node in self.nodes:
            prepare_site(node, rng, "")
            node.file.write_text(node.file.read_text().replace("[consensus]\n", TIMEOUTS))
        self.study = folder / "study.toml"
        self.study.write_text(LONG_STUDY)
        self.models: list[dict[str, Any]] = []
        """The longest lineage that any node has reported."""
        self._running = list(self.nodes)

    def configure_protocol(self, protocol: int) -> None:
        """Replace the protocol that ``init`` has written, before the nodes start."""
        for node in self.nodes:
            text = node.file.read_text()
            node.file.write_text(text.replace(f"protocol = {OLD_PROTOCOL}", f"protocol = {protocol}"))

    def wait(self, condition: Callable[[], T | None], description: str) -> T:
        """Wait for a condition. Fail at once if a node exits."""

        def checked() -> T | None:
            for node in self._running:
                assert node.is_running, f"{node.folder.name} has exited"
            return condition()

        return until(checked, description, within_s=WITHIN_S, every_s=0.5)

    def check_lineages(self, nodes: Sequence[Node]) -> None:
        """Update ``models``. Fail if a node's lineage differs from it, or if a round has no model."""
        for node in nodes:
            lineage = node.get("/v1/lineage?study=loans") or []
            for ours, theirs in zip(self.models, lineage, strict=False):
                is_same = all(ours[key] == theirs[key] for key in COMPARED_FIELDS)
                assert is_same, f"{node.folder.name} has another lineage"
            self.models = max(self.models, lineage, key=len)

        for before, model in pairwise(self.models):
            expected = before["version"] + 1, before["round"] + 1, before["digest"]
            assert (model["version"], model["round"], model["base"]) == expected, "a round was lost"

    def train(self) -> dict[str, Any]:
        """Return the next trained model that has an update from each running site."""
        self.check_lineages(self._running)
        first = max(len(self.models), 2)  # version 1 holds only column statistics
        sites = len(self._running)

        def find_model() -> dict[str, Any] | None:
            self.check_lineages(self._running[:1])
            return next((model for model in self.models[first:] if model["updates"] == sites), None)

        model = self.wait(find_model, f"a model from {sites} sites")
        self.check_lineages(self._running)
        return model

    def leader(self) -> Node | None:
        """Return the leader, if all running nodes name the same one."""
        names = {node.leader for node in self._running}
        return next((node for node in self._running if names == {node.folder.name}), None)

    def rotate_leadership(self) -> None:
        """Let each node lead a round. The leader of the latest model has done so already."""
        led = {self.models[-1]["leader"]}
        for _ in range(3 * SIZE):
            leader = self.wait(self.leader, "all agree on the leader")
            if leader.folder.name in led:
                NodeApi(leader.folder / "state").resign()
                self.wait(lambda former=leader: self.leader() not in (None, former), "a new leader")
            led.add(self.train()["leader"])
            if len(led) == SIZE:
                return
        pytest.fail(f"only {sorted(led)} have led")

    def restart(self, node: Node, version: str) -> dict[str, Any]:
        """Restart a node with a version while the others train. Return the next model from all sites."""
        self._running.remove(node)
        node.stop()
        self.train()
        node.start(version, with_trainer=True)
        self._running.append(node)
        return self.train()

    def protocols(self) -> set[int]:
        return {node.get("/v1/status")["protocol"] for node in self.nodes}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MixedCluster]:
    mixed = MixedCluster(tmp_path)
    try:
        yield mixed
    finally:
        for node in mixed.nodes:
            node.kill()
        for log in sorted(tmp_path.glob("cluster/*.log")):
            print(log.name, log.read_text()[-5000:], sep="\n")  # shown if the test fails


def asks_to_finalize(node: Node) -> bool:
    return FINALIZE in " ".join(node.run("status").stdout.split())


def finalize(cluster: MixedCluster, requester: Node) -> None:
    cluster.wait(lambda: set(requester.get("/v1/status")["peers"].values()) == {"up"}, "all peers are up")
    cluster.wait(lambda: asks_to_finalize(requester), "status asks for the finalization")
    # The command fails until the requester has heard from every member.
    cluster.wait(lambda: requester.run(*FINALIZE.split()).returncode == 0, "all members sign")
    cluster.wait(lambda: cluster.protocols() == {PROTOCOL_VERSION}, "all nodes have the current protocol")


def generate_bundled_study(cluster: MixedCluster, author: Node) -> str:
    """Return the text of a study that carries a script, and runs one round at all sites."""
    (cluster.folder / "src").mkdir()
    (cluster.folder / "src/train.py").write_text(SCRIPT)
    with contextlib.chdir(cluster.folder):
        author.check_output("study", "new", "bundled", "--data=loans", "--bundle=src", "--task=train.py", "--yes")

    text = (cluster.folder / "bundled.toml").read_text()
    return re.sub(r"(?m)^last = \d+", f"last = 1\nquorum = {SIZE}", text)


def run_to_end(cluster: MixedCluster, name: str, text: str, starter: Node) -> None:
    file = cluster.folder / f"{name}.toml"
    file.write_text(text.replace('name = "loans"', f'name = "{name}"'))
    start_study(file, [starter, *(node for node in cluster.nodes if node is not starter)], name)

    def outcome(node: Node) -> tuple[str, int]:
        [view] = (each["view"] for each in node.get("/v1/studies") if each["study"]["name"] == name)
        return view["state"], max((each["updates"] for each in node.get(f"/v1/lineage?study={name}")), default=0)

    cluster.wait(lambda: all(outcome(node) == ("finished", SIZE) for node in cluster.nodes), f"all sites finish {name}")


@pytest.mark.timeout(600)
@pytest.mark.skipif(not has_code(RELEASE), reason=f"needs the repository's history back to {RELEASE}")
def test_rolling_upgrade_from_0_7_loses_no_round_and_is_reversible(cluster: MixedCluster) -> None:
    node0, node1, node2, node3 = cluster.nodes
    # Without a new protocol, old and new nodes finalize the previous upgrade, so that finalization is always tested.
    if not HAS_NEW_PROTOCOL:
        cluster.configure_protocol(OLD_PROTOCOL - 1)
    in_parallel(cluster.nodes, lambda node: node.start(OLD if node in (node0, node1) else NEW, with_trainer=True))
    cluster.wait(cluster.leader, "old and new nodes agree on a leader")
    if not HAS_NEW_PROTOCOL:
        finalize(cluster, node2)

    run_to_end(cluster, "private", PRIVATE_STUDY, node3)
    run_to_end(cluster, "summary", ANALYSIS, node0)
    run_to_end(cluster, "bundled", generate_bundled_study(cluster, node0), node0)
    start_study(cluster.study, [node3, node2, node1, node0])
    before = cluster.train()
    cluster.rotate_leadership()

    cluster.restart(node0, NEW)
    cluster.restart(node1, NEW)

    # A cluster of only new nodes has stored nothing that 0.7 can't read.
    after = cluster.restart(node3, OLD)
    assert after["samples"] == before["samples"]
    assert cluster.protocols() == {OLD_PROTOCOL}

    if HAS_NEW_PROTOCOL:
        assert node2.run(*FINALIZE.split()).returncode == 1
        assert cluster.protocols() == {OLD_PROTOCOL}
        cluster.restart(node3, NEW)
        finalize(cluster, node2)
        cluster.train()
    else:
        assert not asks_to_finalize(node2)

    # A node that was down may lack signatures, so one complete file is enough.
    reports = (node.run("evidence", "loans", "--out", node.folder / "evidence.json") for node in (node2, node1, node0))
    assert any(result.returncode == 0 and "UNSIGNED" not in result.stdout for result in reports)

    in_parallel(cluster.nodes, Node.stop)
    assert not list(cluster.folder.rglob("*.unreadable*"))
