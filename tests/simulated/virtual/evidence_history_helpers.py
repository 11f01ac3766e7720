"""What ``test_evidence_history.py`` shares with other tests."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from appliance.cli.evidence import evidence as evidence_command
from appliance.common.ids import NodeName
from appliance.config.cluster_file import ClusterFile, encode_file
from appliance.evidence import check
from appliance.sdk.client import NodeApi
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.operators import read_evidence


async def export(cluster: Cluster, name: NodeName, study: str = "toy") -> Path:
    path = cluster.folder / f"{name}-{study}-{len(list(cluster.folder.glob('*.json')))}.json"
    path.write_bytes(await read_evidence(cluster, name, study))
    return path


def save(cluster: Cluster, file: ClusterFile, name: str) -> Path:
    (cluster.folder / name).write_bytes(encode_file(file))
    return cluster.folder / name


def report(evidence: Path, root_file: Path | None, **options) -> str:
    return "\n".join(check.check(evidence, root_file, [], **options))


def run_command(evidence: Path, name: NodeName, *options: str) -> Result:
    """Run ``p2pfl-node evidence`` with a node's configuration, as if the node had sent this file."""
    folder = evidence.parent
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeApi, "evidence_chunks", lambda *_, **__: [evidence.read_bytes()])
        files = ["--config", str(folder / "c" / name / "node.toml"), "--out", str(folder / "out"), "--force"]
        return CliRunner().invoke(evidence_command, ["toy", *files, *options], catch_exceptions=False)
