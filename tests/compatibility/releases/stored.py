"""The on-disk state of released versions, recorded by ``make_stored.py`` and ``make_consortium.py``."""

import contextlib
import json
import os
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from appliance.common.ids import NodeName, StudyName
from appliance.sdk.client import NodeApi
from tests.archives import DATA_FILTER

HERE = Path(__file__).parent
RELEASES = tuple(sorted(path.name.removesuffix(".tar.xz") for path in HERE.glob("*.tar.xz")))
CONSORTIA = tuple(sorted(HERE.glob("consortia/*.tar.xz")))
UNSIGNED = {"b76272b"}
"""Releases that did not sign log entries, and so wrote no evidence."""
NODES: tuple[NodeName, ...] = ("node0", "node1", "node2")
MEMBERS = (*NODES, "node3")
PORT = 25_000
"""The base port of the recorded clusters."""
PORTS = 40


def unpack(release: str, folder: Path) -> None:
    """Extract a release's two clusters, ``clean`` and ``killed``, and their expected contents into a directory."""
    with tarfile.open(HERE / f"{release}.tar.xz") as archive:
        archive.extractall(folder, **DATA_FILTER)


class Cluster:
    """A recorded cluster's directory, operated with the current version's command line."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def move_ports(self, base: int) -> None:
        """Move the nodes' ports to the range that starts at ``base``."""
        for file in self.folder.glob("*/node.toml"):
            text = re.sub(r"port = (25\d{3})", lambda match: f"port = {base + int(match[1]) - PORT}", file.read_text())
            file.write_text(text)

    def start(self, log: Path) -> "subprocess.Popen[bytes]":
        with log.open("ab") as file:
            command = _command("run", "--all", self.folder)
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def run(self, *args: str | Path, node: NodeName = "node1") -> "subprocess.CompletedProcess[str]":
        """Run a command with one node's configuration."""
        environment = {**os.environ, "P2PFL_CONFIG": str(self.folder / node / "node.toml")}
        return subprocess.run(_command(*args), capture_output=True, text=True, env=environment, check=False)

    def call(self, *args: str | Path, node: NodeName = "node1") -> str:
        """Run a command that must succeed, and return its standard output."""
        result = self.run(*args, node=node)
        assert not result.returncode, f"{args}: {result.stderr}"
        return result.stdout

    def has_leader(self) -> bool:
        return self.run("status", "--json").returncode == 0

    def studies(self) -> dict[StudyName, Any]:
        """Return each study as ``GET /v1/studies`` reports it."""
        return {each["study"]["name"]: each for each in json.loads(self.call("study", "list", "--json"))}

    def lineage(self, study: StudyName) -> list[dict[str, Any]]:
        entries: list[dict[str, Any]] = json.loads(self.call("model", "list", "--json", "--study", study))
        return entries


class Consortium(Cluster):
    """A recorded cluster whose members have their own trust anchors. Their mesh ports are committed, and can't move."""

    @property
    def file(self) -> Path:
        return self.folder / "kept.cluster.json"

    @contextlib.contextmanager
    def running(self, log: Path) -> "Iterator[list[subprocess.Popen[bytes]]]":
        with log.open("ab") as out, contextlib.ExitStack() as stack:
            processes = []
            for node in MEMBERS:
                command = _command("run", "--config", self.folder / node / "node.toml")
                processes.append(stack.enter_context(subprocess.Popen(command, stdout=out, stderr=out)))
                stack.callback(processes[-1].terminate)
            yield processes

    def lineage(self, study: StudyName) -> list[dict[str, Any]]:
        """Unlike ``model list``, also return the versions of an analysis."""
        return json.loads(NodeApi(self.folder / "node1/state").get(f"/v1/lineage?study={study}"))

    def contents(self) -> dict[StudyName, Any]:
        """Return what a later release must read of each study."""
        return {
            name: {"digest": each["digest"], "state": each["view"]["state"], "lineage": self.lineage(name)}
            for name, each in self.studies().items()
        }

    def export(self, out: Path) -> None:
        out.mkdir()
        self.call("model", "export", "2", "--study", "risk", "--out", out / "risk.safetensors")
        predict = "model", "predict", "2", self.folder / "node1/visits.csv", "--study", "risk"
        self.call(*predict, "--common", "--out", out / "risk.csv")
        self.call(*predict, "--out", out / "risk.own.csv")
        self.call("study", "result", "paper", "--out", out / "paper")
        self.call("evidence", "paper", "--totals", "--out", out / "paper-evidence.json")
        self.call("evidence", "risk", "--out", out / "risk-evidence.json")
        if (self.folder / "trees.toml").exists():
            self._export_generated(out)

    def _export_generated(self, out: Path) -> None:
        """Export from the studies that are recorded from 0.4 on."""
        for study, data in (("trees", "visits.csv"), ("private", "visits.csv"), ("images", "scans")):
            predict = "model", "predict", "best", self.folder / "node1" / data, "--study", study
            self.call(*predict, "--common", "--out", out / f"{study}.csv")
        self.call("model", "export", "best", "--study", "archived", "--out", out / "archived.safetensors")
        self.call("study", "code", "bundled", "--out", out / "code")
        for study in ("trees", "private", "bundled", "archived"):
            self.call("evidence", study, "--out", out / f"{study}-evidence.json")


def _command(*args: str | Path) -> list[str]:
    return [sys.executable, "-m", "appliance.cli.main", *map(str, args)]
