"""What ``test_credentials.py`` shares with other tests."""

from pathlib import Path

from click.testing import CliRunner

from appliance.cli.pki import pki
from appliance.common.ids import NodeName
from tests.simulated.virtual.cluster import Cluster


def run_pki(*arguments: str | Path) -> None:
    """Run ``p2pfl-node pki``."""
    result = CliRunner().invoke(pki, [str(argument) for argument in arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output


def renew(cluster: Cluster, name: NodeName, authority: str = "ca") -> None:
    """Renew a node's certificate by the steps in docs/operations/shared-ca.md."""
    certificate = cluster.configs[name].identity.certificate
    directory, fresh = certificate.parents[1], certificate.with_name("new.pem")
    run_pki("renew", "--config", directory / "node.toml")
    run_pki("issue", "--renew", "--ca", directory.parent / authority, "--out", fresh, certificate.with_suffix(".csr"))
    run_pki("install", "--config", directory / "node.toml", fresh)
