"""A cluster that the last release has founded, and whose nodes can run that release or this checkout."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from appliance import __version__
from tests.compatibility.releases.released import ROOT, unpack_code
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.release_nodes import WITHIN_S, Node, check_output, prepare_site
from tests.ports import free_ports

RELEASE = "6cb9b9b3"
OLD = "0.8.0"
NEW = __version__
SIZE = 4
TIMEOUTS = "[consensus]\nheartbeat_interval_s = 0.5\nelection_timeout_s = 3.0\n"
"""Prevents elections that are caused by load."""

T = TypeVar("T")


class MixedCluster:
    """Four nodes created by ``init`` of the last release. Each has a table, and asks for approvals."""

    def __init__(self, folder: Path, engine: str = "p2pfl") -> None:
        self.folder = folder
        code = {OLD: folder / OLD, NEW: ROOT}
        unpack_code(RELEASE, code[OLD], ("appliance", "p2pfl_node"))
        options = "--nodes", str(SIZE), "--base-port", str(free_ports(10 * SIZE)), "--engine", engine
        check_output("init", folder / "cluster", *options, code=code[OLD])

        self.nodes = [Node(folder / "cluster" / f"node{number}", code) for number in range(SIZE)]
        rng = random.Random(7)
        for node in self.nodes:
            prepare_site(node, rng)
            node.file.write_text(node.file.read_text().replace("[consensus]\n", TIMEOUTS))

    def wait(self, condition: Callable[[], T | None], description: str) -> T:
        """Wait for a condition. Fail at once if a node exits."""

        def checked() -> T | None:
            for node in self.nodes:
                assert node.is_running, f"{node.folder.name} has exited"
            return condition()

        return until(checked, description, within_s=WITHIN_S, every_s=0.2)

    def leader(self) -> Node:
        """Wait until all nodes name the same leader, and return it."""

        def find() -> Node | None:
            names = {node.leader for node in self.nodes}
            return next((node for node in self.nodes if names == {node.folder.name}), None)

        return self.wait(find, "all nodes agree on a leader")

    def protocols(self) -> set[int]:
        return {node.get("/v1/status")["protocol"] for node in self.nodes}
