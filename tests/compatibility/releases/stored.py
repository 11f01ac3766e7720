"""The on-disk state of released versions, recorded by ``make_stored.py`` and ``make_consortium.py``."""

import contextlib
import csv
import json
import os
import random
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, StudyName
from appliance.sdk.client import NodeApi
from tests.archives import DATA_FILTER
from tests.end_to_end.process.forked_command import ForkedCommand, run_forked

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
HOLDERS = {"node0": 100, "node1": 2000, "node2": 100, "node3": 100}
"""The number of persons in each member's table of claims. Each has two claims."""
LATE_HOLDERS = range(1000, 1050)
"""The persons that node2 adds to that table while the study ``paused`` is paused."""
THRESHOLD = 0.3
"""The decision threshold of the study ``alarm``."""
SCRIPT_ROUNDS = 3
"""The rounds of the study ``federated``, each of one epoch. It is paused after the first."""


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
        return run_forked(_command(*args), env=environment)

    def call(self, *args: str | Path, node: NodeName = "node1") -> str:
        """Run a command that must succeed, and return its standard output."""
        result = self.run(*args, node=node)
        assert not result.returncode, f"{args}: {result.stderr}"
        return result.stdout

    def api(self, node: NodeName = "node1") -> NodeApi:
        return NodeApi(self.folder / node / "state")

    def get(self, path: str, node: NodeName = "node1") -> Any:
        """Return the JSON response of a node's operator API. Polling it is much cheaper than running a command."""
        return json.loads(self.api(node).get(path))

    def has_leader(self) -> bool:
        try:
            return self.get("/v1/status")["leader"] is not None
        except OperatorError:
            return False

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

    def call(self, *args: str | Path, node: NodeName = "node1") -> str:
        """Run a command that must succeed in this process, so that all commands share one import of PyTorch."""
        runner = CliRunner(env={"P2PFL_CONFIG": str(self.folder / node / "node.toml")})
        result = runner.invoke(main, [*map(str, args)], catch_exceptions=False)
        assert not result.exit_code, f"{args}: {result.output}"
        return result.stdout

    @contextlib.contextmanager
    def running(self, log: Path) -> "Iterator[list[subprocess.Popen[bytes]]]":
        with log.open("ab") as out, contextlib.ExitStack() as stack:
            processes = []
            for node in MEMBERS:
                command = _command("run", "--config", self.folder / node / "node.toml")
                processes.append(stack.enter_context(ForkedCommand(command, stdout=out, stderr=out)))
                stack.callback(processes[-1].terminate)
            yield processes

    def lineage(self, study: StudyName) -> list[dict[str, Any]]:
        """Unlike ``model list``, also return the versions of an analysis."""
        return self.get(f"/v1/lineage?study={study}")

    def descriptions(self) -> dict[NodeName, Any]:
        """Return the descriptions of datasets that node1 has received, by site."""
        return {each["site"]: each["datasets"] for each in self.get("/v1/datasets") if each["datasets"]}

    def contents(self) -> dict[StudyName, Any]:
        """Return what a later release must read of each study."""
        contents = {}
        for name, study in self.studies().items():
            view = study["view"]
            lineage = [] if view["proposal"] else self.lineage(name)
            contents[name] = {
                "digest": study["digest"],
                "state": view["state"],
                "lineage": lineage,
                "terms": study["terms"],
                "proposal": view["proposal"],
                "variant_sites": view["variant_sites"],
                "data": view["data"],
            }
        return contents

    def propose_variant(self, name: StudyName) -> None:
        """Propose a variant of the study ``trees`` with fewer rounds."""
        text = (self.folder / "trees.toml").read_text()
        text = text.replace('name = "trees"', f'name = "{name}"')
        text = re.sub(r"(?m)^last = \d+", "last = 4", text)

        file = self.folder / f"{name}.toml"
        file.write_text(text)
        self.call("study", "propose", file)

    def add_visits(self, node: NodeName, first_patient: int) -> None:
        """Append the rows of 20 new patients to a site's table."""
        rows = [[first_patient + row, 40 + row, 1.5, "a", first_patient // 10 + row, "no"] for row in range(20)]
        with (self.folder / node / "visits.csv").open("a", newline="") as file:
            csv.writer(file).writerows(rows)

    def add_claims(self, node: NodeName, holders: range) -> None:
        """Append two claims of each holder to a site's table, which is created if missing."""
        rng = random.Random(f"{node} {holders.start}")
        with (self.folder / node / "claims.csv").open("a", newline="") as file:
            table = csv.writer(file)
            if file.tell() == 0:
                table.writerow(["claim", "holder", "amount", "paid"])
            for claim in range(2 * holders.start, 2 * holders.stop):
                amount = rng.randrange(100)
                paid = "yes" if rng.gauss(amount, 20) < 60 else "no"
                table.writerow([claim, claim // 2, amount, paid])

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
        if (self.folder / "private-trees.toml").exists():
            self._export_private_trees(out)
        if (self.folder / "persons.toml").exists():
            self._export_persons_and_alarm(out)
        if (self.folder / "layer.toml").exists():
            self._export_layer_and_network(out)
        if (self.folder / "personal.toml").exists():
            self.call("model", "export", "--own", "--study", "personal", "--out", out / "personal.safetensors")
            self.call("evidence", "personal", "--out", out / "personal-evidence.json")

    def _export_generated(self, out: Path) -> None:
        """Export from the studies that are recorded from 0.4 on."""
        for study, data in (("trees", "visits.csv"), ("private", "visits.csv"), ("images", "scans")):
            version = "latest" if study == "private" else "best"  # a small private study may have no metrics
            predict = "model", "predict", version, self.folder / "node1" / data, "--study", study
            self.call(*predict, "--common", "--out", out / f"{study}.csv")
        self.call("model", "export", "best", "--study", "archived", "--out", out / "archived.safetensors")
        self.call("study", "code", "bundled", "--out", out / "code")
        for study in ("trees", "private", "bundled", "archived"):
            self.call("evidence", study, "--out", out / f"{study}-evidence.json")

    def _export_private_trees(self, out: Path) -> None:
        predict = "model", "predict", "latest", self.folder / "node1/visits.csv", "--study", "private-trees"
        self.call(*predict, "--common", "--out", out / "private-trees.csv")
        self.call("evidence", "private-trees", "--out", out / "private-trees-evidence.json")

    def _export_persons_and_alarm(self, out: Path) -> None:
        """Export from the studies that are recorded from 0.6 on."""
        self.call("study", "result", "persons", "--out", out / "persons")
        self.call("evidence", "persons", "--totals", "--out", out / "persons-evidence.json")
        predict = "model", "predict", "latest", self.folder / "node1/visits.csv", "--study", "alarm"
        self.call(*predict, "--common", "--out", out / "alarm.csv")

    def _export_layer_and_network(self, out: Path) -> None:
        """Export from the studies that are recorded from 0.7 on."""
        for study, data in (("layer", "scans"), ("network", "visits.csv")):
            predict = "model", "predict", "latest", self.folder / "node1" / data, "--study", study
            self.call(*predict, "--common", "--out", out / f"{study}.csv")
            self.call("evidence", study, "--out", out / f"{study}-evidence.json")


def _command(*args: str | Path) -> list[str]:
    return [sys.executable, "-m", "appliance.cli.main", *map(str, args)]
