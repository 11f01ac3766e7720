"""Every example in docs/reference/operator-api.md works on a real node, and the page documents every route."""

import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import web

from appliance.node.api.admin_routes import admin_routes
from appliance.node.api.node_interface import BackendSlot
from appliance.node.api.read_routes import read_routes
from appliance.protocol.settings import Rounds
from p2pfl_node import Node
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import NodeProcess, cli, plan
from tests.end_to_end.process.cluster_helpers import LINEAGE_KEYS, STATUS_KEYS
from tests.end_to_end.process.waiting import until

PAGE = (Path(__file__).parents[3] / "docs/reference/operator-api.md").read_text(encoding="utf-8")
SOCKET = "/var/lib/p2pfl-node/operator.sock"


def _routes() -> Iterator[web.RouteDef]:
    yield from read_routes(BackendSlot(), Path())
    yield from admin_routes(BackendSlot())


def test_api_page_documents_every_route() -> None:
    paths = {(route.method, route.path.format(which="VERSION", study="NAME", digest="DIGEST")) for route in _routes()}
    api = {f"{method} {path}" for method, path in paths if path.startswith("/v1/") or path in {"/healthz", "/metrics"}}
    assert sorted(each for each in api if f"`{each}`" not in PAGE) == []


def _fields(section: str) -> set[str]:
    """Return the field names in the table under a heading."""
    rows = re.findall(r"^\| (`.*?) \| ", PAGE.split(section)[1].split("\n### ")[0], re.MULTILINE)
    return {field for row in rows for field in re.findall(r"`(\w+)`", row)}


@pytest.mark.release
def test_api_page_shell_examples_run(make_cluster: MakeCluster, tmp_path: Path) -> None:
    # Slow enough that the first versions are still there when the examples ask for them.
    cluster = make_cluster(plan(3, rounds=Rounds(interval_s=3.0, deadline_s=20.0)))
    cluster.start()
    node = cluster.wait_leader()
    cluster.wait_version(2)
    _revoke_a_certificate(cluster.folder / "ca", tmp_path)
    status, lineage = json.loads(node.api.get("/v1/status")), json.loads(node.api.get("/v1/lineage"))
    assert STATUS_KEYS <= _fields("### `GET /v1/status`") <= status.keys()
    assert LINEAGE_KEYS <= _fields("### `GET /v1/lineage`") <= lineage[0].keys()

    first, *examples = re.findall(r"^```sh\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    first = first.replace(SOCKET, str(node.config.state / "operator.sock"))
    for example in examples:
        _run_example(f"{first}\n{example}", node, tmp_path)
    until(lambda: cluster.leader() not in {None, node}, "the last example transfers leadership")


@pytest.mark.release
def test_api_page_python_example_runs(shared_cluster) -> None:
    node = shared_cluster["node0"]
    [program] = re.findall(r"^```python\n(.*?)^```", inspect.getdoc(Node), re.MULTILINE | re.DOTALL)
    environment = {**os.environ, "P2PFL_CONFIG": str(node.config_path)}
    result = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=150, check=False
    )
    assert result.returncode == 0, result.stderr
    assert [line.split()[0] for line in result.stdout.splitlines()] == ["1", "2", "3", "4"]


def _run_example(commands: str, node: NodeProcess, folder: Path) -> None:
    commands = commands.replace(":7002/", f":{node.config.operator.port}/")
    for study in ("study=digits", "studies/digits", '"study": "digits"'):
        commands = commands.replace(study, study.replace("digits", "ann"))
    result = subprocess.run(
        ["bash", "-euc", commands],
        cwd=folder,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=90,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, ""), f"{commands}\n{result.stdout}\n{result.stderr}"


def _revoke_a_certificate(ca_dir: Path, folder: Path) -> None:
    """Create the CRL that the page uploads. It revokes no current member."""
    for command in (
        ("csr", "node9", folder),
        ("issue", "--ca", ca_dir, folder / "node.csr"),
        ("revoke", "--ca", ca_dir, "node9"),
    ):
        subprocess.run(cli("pki", *command), check=True, capture_output=True)
    (ca_dir / "revoked.pem").rename(folder / "revoked.pem")
