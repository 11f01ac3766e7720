"""A rolling upgrade from release 0.1, and a downgrade by restoring a backup of all nodes."""

import json
import os
import random
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from appliance import __version__
from appliance.common.ids import NodeName
from tests.compatibility.releases.released import ROOT, has_code, unpack_code
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.release_nodes import (
    STUDY,
    WITHIN_S,
    Node,
    check_output,
    in_parallel,
    prepare_site,
    spawn,
    start_study,
)
from tests.ports import free_ports

RELEASE = "b76272b"
OLD = "0.1.0"
NODES: tuple[NodeName, ...] = ("node0", "node1", "node2", "node3")
PORTS = 10 * len(NODES)
GRACE_S = 120.0
"""By default, one round waits this long for a site that is down. A study of 0.1 can't set another time."""


class UpgradeCluster:
    """Four nodes created by ``init`` of release 0.1, and a study that trains throughout.

    Args:
        epsilon: the study's per-sample privacy budget, if any.
    """

    def __init__(self, folder: Path, epsilon: float | None) -> None:
        self._folder = folder
        old = folder / OLD
        unpack_code(RELEASE, old)
        self._code = {OLD: old, __version__: ROOT}
        sizes = "--nodes", str(len(NODES)), "--base-port", str(free_ports(PORTS))
        check_output("init", folder / "cluster", *sizes, code=old)
        self.nodes = [Node(folder / "cluster" / name, self._code) for name in NODES]
        rng = random.Random(7)
        for node in self.nodes:
            prepare_site(node, rng, "" if epsilon is None else f"epsilon = {2 * epsilon}")
        privacy = "" if epsilon is None else f"privacy = {{ epsilon = {epsilon} }}"
        self._study = folder / "study.toml"
        self._study.write_text(STUDY.replace("PRIVACY", privacy))
        self.models: list[dict[str, Any]] = []
        """The longest lineage that any node has reported."""
        self._trainers: list[subprocess.Popen[bytes]] = []

    def start(self, version: str, nodes: Sequence[Node]) -> None:
        in_parallel(nodes, lambda node: node.start(version))

    def stop(self) -> None:
        """Stop all nodes and trainers."""
        self.stop_trainers()
        in_parallel(self.nodes, Node.stop)

    def start_trainer(self, version: str, nodes: Sequence[Node]) -> None:
        """Start a trainer for these nodes. One for each would take seconds to import PyTorch."""
        files = [part for node in nodes for part in ("--config", node.file)]
        log = self._folder / "trainer.log"
        self._trainers.append(spawn("trainer", *files, "--parent", str(os.getpid()), code=self._code[version], log=log))

    def stop_trainers(self) -> None:
        for trainer in self._trainers:
            trainer.terminate()
        while self._trainers:
            self._trainers.pop().wait(WITHIN_S)

    def start_study(self) -> None:
        """Start the study on the first node, and approve it on the others."""
        start_study(self._study, self.nodes)

    def check_lineages(self) -> None:
        """Check that no two nodes have ever reported conflicting lineages."""
        for node in self.nodes:
            lineage = node.lineage
            common = min(len(lineage), len(self.models))
            assert lineage[:common] == self.models[:common], f"{node.folder.name} has a different lineage"
            self.models = max(self.models, lineage, key=len)

    def wait_for_models(self, models: int = 1, within_s: float = WITHIN_S) -> None:
        """Wait until there are more models."""
        self.check_lineages()
        target = len(self.models) + models

        def has_enough() -> bool:
            self.check_lineages()
            return len(self.models) >= target

        until(has_enough, "new models are committed", within_s=within_s)

    def approvals(self) -> tuple[str, list[NodeName]]:
        """Return the study's digest, and the sites that have approved it."""
        (study,) = self.nodes[0].get("/v1/studies")
        sites = study["view"]["sites"].items()
        return study["digest"], sorted(site for site, site_view in sites if "approved" not in site_view["reason"])

    def charged_rounds(self) -> list[int]:
        """Return the number of rounds charged to each site's privacy ledger."""
        files = [node.folder / "state/trainer/privacy/loans.json" for node in self.nodes]
        return [entry["spent"]["rounds"] for file in files if file.exists() for entry in _values(file)]

    def back_up(self) -> None:
        """Copy the same files as ``backup.yml``. The trainer's directory stays, so no privacy ledger is rolled back."""
        for node in self.nodes:
            excluded = shutil.ignore_patterns("*.sock", "trainer")
            shutil.copytree(node.folder, self._folder / "backup" / node.folder.name, ignore=excluded)

    def restore(self) -> None:
        """Restore the same files as ``restore.yml``."""
        for node in self.nodes:
            trainer = (node.folder / "state/trainer").rename(node.folder.with_suffix(".trainer"))
            shutil.rmtree(node.folder)
            shutil.copytree(self._folder / "backup" / node.folder.name, node.folder)
            trainer.rename(node.folder / "state/trainer")

    def close(self) -> None:
        self.stop_trainers()
        for node in self.nodes:
            node.kill()
        for log in sorted(self._folder.rglob("*.log")):
            print(log.name, log.read_text()[-5000:], sep="\n")  # shown if the test fails


def _values(file: Path) -> list[Any]:
    return list(json.loads(file.read_text()).values())


@pytest.fixture(params=[None, 8.0], ids=["plain", "epsilon"])
def story(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[UpgradeCluster]:
    upgrade = UpgradeCluster(tmp_path, request.param)
    try:
        yield upgrade
    finally:
        upgrade.close()


@pytest.mark.skipif(not has_code(RELEASE), reason=f"needs the repository's history back to {RELEASE}")
@pytest.mark.release
def test_rolling_upgrade_from_0_1_and_downgrade_from_backup(story: UpgradeCluster) -> None:
    fourth, third, second, first = story.nodes
    story.start_trainer(OLD, story.nodes)
    story.start(OLD, story.nodes)
    story.start_study()
    story.wait_for_models(2)
    stored = story.models
    story.stop()
    story.back_up()

    # The two versions can't communicate. The three old nodes keep a quorum.
    story.start_trainer(OLD, [fourth, third, second])
    story.start(OLD, [fourth, third, second])
    first.start(__version__)
    story.wait_for_models(2)
    approvals, accounts = story.approvals(), story.charged_rounds()
    story.stop_trainers()
    second.stop()
    second.start(__version__)
    until(lambda: {node.leader for node in story.nodes} == {None}, "two of each: no leader", within_s=WITHIN_S)
    until(lambda: "version 0.1" in second.route_to("node0"), "the route names the old version", within_s=WITHIN_S)
    third.stop()
    story.start_trainer(__version__, [third, second, first])
    third.start(__version__)
    story.wait_for_models(2, within_s=GRACE_S + WITHIN_S)
    assert fourth.leader is None
    assert len(fourth.lineage) < len(story.models)
    fourth.stop()
    story.start_trainer(__version__, [fourth])
    fourth.start(__version__)
    story.wait_for_models()
    until(lambda: len(fourth.lineage) == len(story.models), "the last one gets all models", within_s=WITHIN_S)

    assert story.models[: len(stored)] == stored
    assert story.approvals() == approvals

    assert "1 of 4 members may be Byzantine, and 1 may be down" in fourth.check_output("member", "guard")
    story.wait_for_models()

    story.stop()
    assert all(now >= before for now, before in zip(story.charged_rounds(), accounts, strict=True))
    accounts = story.charged_rounds()
    story.restore()
    story.models = stored
    story.start_trainer(OLD, story.nodes)
    story.start(OLD, story.nodes)
    story.wait_for_models(2)
    assert story.approvals() == approvals
    assert all(now > before for now, before in zip(story.charged_rounds(), accounts, strict=True))
