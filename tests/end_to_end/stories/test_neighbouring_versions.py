"""A rolling upgrade from this checkout to a simulated next release, a patched copy with additions to the protocol.

New keys and fields are used only after finalization. test_mixed_releases.py covers the upgrade from the last release.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest

from appliance import __version__
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, StudyName
from appliance.protocol.operator_requests import Finalize, SetStudyState
from appliance.protocol.settings import Rounds
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.study_setup.study_file import render_study
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, NodeProcess, cli, plan
from tests.end_to_end.process.waiting import until

ROOT = Path(__file__).parents[3]
NEXT = "99.0.0"
ADDITIONS = {
    "__init__.py": {f'__version__ = "{__version__}"': f'__version__ = "{NEXT}"'},
    "protocol/versioning.py": {
        f"\nPROTOCOL_VERSION = {PROTOCOL_VERSION}\n": f"\nPROTOCOL_VERSION = {PROTOCOL_VERSION + 1}\n",
        "\nT = ": (
            '\nFEATURE_VERSIONS |= {"training.xyz": PROTOCOL_VERSION, "Participation.xyz": PROTOCOL_VERSION}\nT = '
        ),
    },
    "protocol/settings.py": {
        "    proximal: NonNegative = 0.0\n": "    proximal: NonNegative = 0.0\n    xyz: int | UnsetType = UNSET\n"
    },
    "protocol/messages.py": {
        "    absence: Absence | None = None\n": (
            "    absence: Absence | None = None\n    xyz: str | UnsetType = UNSET\n"
        ),
    },
    "federation/rounds/participant.py": {"return Participation(": 'return Participation(xyz="new",'},
    "node/dispatcher.py": {
        "            case ModelStoredAck() | Participation() | UpdateReady():\n": (
            "            case ModelStoredAck() | Participation() | UpdateReady():\n"
            '                if getattr(message, "xyz", None):\n'
            '                    log.info("%s says xyz", peer)\n'
        )
    },
}
"""The patches for the next release: a new study key, and a new message field that its nodes always set."""

ROUNDS = Rounds(interval_s=0.0, deadline_s=60.0)
XYZ = "\n[training]\nxyz = 5\n"
NODES = ("node0", "node1", "node2")


class UpgradeCluster:
    """Three nodes, each running one of the two versions."""

    def __init__(self, cluster: Cluster, versions: Mapping[str, Path]) -> None:
        self.cluster = cluster
        self._folders = versions
        self._versions = dict.fromkeys(NODES, __version__)
        self.studies: list[StudyName] = []
        for node in cluster.nodes.values():
            self._set_version(node, __version__)

    def _set_version(self, node: NodeProcess, version: str) -> None:
        self._versions[node.name] = version
        node.environment = {"PYTHONPATH": str(self._folders[version])}

    def stop(self, name: NodeName, version: str) -> NodeProcess:
        """Stop a node if it runs, and install a version there."""
        node = self.cluster[name]
        node.signal(signal.SIGTERM)
        node.wait_exit(within_s=60)
        self._set_version(node, version)
        return node

    def restart(self, name: NodeName, version: str) -> None:
        """Start a node with another version, and wait until all know of it."""
        self.stop(name, version)
        self.cluster.start(name)
        running = self.cluster.running
        until(lambda: all(map(self._knows_versions, running)), f"all know that {name} has {version}", within_s=90)

    def _knows_versions(self, node: NodeProcess) -> bool:
        status = node.status()
        return status is not None and {name: each.version for name, each in status.nodes.items()} == self._versions

    def make_leader(self, name: NodeName) -> None:
        """Make leaders resign until this node is elected."""
        while (leader := self.cluster.wait_leader()).name != name:
            leader.api.resign()
            self.cluster.wait_leader(other_than=leader)

    def start(self, name: NodeName, extra_toml: str = "") -> str:
        """Run ``study start`` on a node and return its error. If it starts, stop it after a round with all sites."""
        node, study = self.cluster[name], f"study-{len(self.studies)}"
        file = self.cluster.folder / "study.toml"
        file.write_text(render_study(msgspec.structs.replace(plan(3, rounds=ROUNDS).study, name=study)) + extra_toml)

        def try_start() -> "subprocess.CompletedProcess[str] | None":
            result = subprocess.run(
                cli("study", "start", file, "--config", node.config_path),
                env={**os.environ, **node.environment},
                capture_output=True,
                text=True,
                check=False,
            )
            return None if "trainer is not running" in result.stderr else result  # it reconnects after a restart

        result = until(try_start, "the trainer runs", within_s=60)
        if result.returncode:
            return result.stderr.splitlines()[-1]
        self.studies.append(study)
        # On a busy machine, one of them may miss a round.
        sites = len(self.cluster.running)
        until(lambda: any(model.updates == sites for model in node.lineage(study)), f"all train {study}", within_s=120)
        node.api.submit_request(SetStudyState(study, "stop"))
        return ""

    def has_received_xyz(self) -> bool:
        """Return whether any node has received the new message field."""
        return any("says xyz" in node.log() for node in self.cluster.nodes.values())


@pytest.fixture
def story(make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> UpgradeCluster:
    """Three running nodes of the current version."""
    package = tmp_path / "next" / "appliance"
    shutil.copytree(ROOT / "appliance", package, ignore=shutil.ignore_patterns("__pycache__"))
    for file, changes in ADDITIONS.items():
        text = (package / file).read_text()
        for before, after in changes.items():
            assert text.count(before) == 1, f"{file} has changed: {before}"
            text = text.replace(before, after)
        (package / file).write_text(text)
    # The shared trainer runs the next version, which accepts the studies of both.
    monkeypatch.setenv("PYTHONPATH", str(package.parent))
    monkeypatch.setenv("PYTHONSAFEPATH", "1")
    upgrade = UpgradeCluster(
        make_cluster(plan(3, rounds=msgspec.structs.replace(ROUNDS, last=1))), {__version__: ROOT, NEXT: package.parent}
    )
    upgrade.cluster.start()
    upgrade.cluster.wait_initial_model(within_s=120)  # so the trainer is there
    return upgrade


@pytest.mark.release  # test_mixed_releases.py finalizes an upgrade with a real release
def test_rolling_upgrade_enables_new_features_only_after_finalization(story: UpgradeCluster) -> None:
    cluster = story.cluster
    story.restart("node2", NEXT)
    story.make_leader("node2")
    assert story.start("node0") == "", "an old node starts a study under an upgraded leader"
    assert "node0 and node1 run versions that don't support training.xyz" in story.start("node2", XYZ)
    story.restart("node1", NEXT)
    assert f"node0 runs {__version__}, which doesn't support training.xyz" in story.start("node2", XYZ)
    with pytest.raises(OperatorError, match="node0"):
        cluster["node2"].api.submit_request(Finalize())
    story.restart("node0", NEXT)
    assert "member finalize" in story.start("node2", XYZ)
    assert story.start("node0") == ""
    assert not story.has_received_xyz(), "each node can still be downgraded"

    cluster["node1"].api.submit_request(Finalize())
    assert story.start("node1", XYZ) == ""
    assert story.has_received_xyz()

    too_old = story.stop("node0", __version__)
    too_old.start()
    assert too_old.wait_exit(within_s=60) == 1
    assert f"a version newer than {__version__}" in too_old.log()
    assert story.start("node1", XYZ) == "", "the other nodes continue"
    story.restart("node0", NEXT)
    until(lambda: too_old.lineage(story.studies[-1]), "nothing is lost")
    assert not any("malformed message" in node.log() for node in cluster.nodes.values())
