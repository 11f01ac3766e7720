"""Certificate revocation, renewal and CA rotation on running nodes."""

import shutil
from pathlib import Path

from click.testing import CliRunner

from appliance.cli.pki import pki
from appliance.common.ids import NodeName
from appliance.pki.certificates import is_issued_by
from appliance.pki.identity import read_certificate
from tests.virtual.cluster import Cluster, running
from tests.virtual.loop import on_virtual_time

OUT = "node3"


def run(*arguments: str | Path) -> None:
    """Run ``p2pfl-node pki``."""
    ran = CliRunner().invoke(pki, [str(argument) for argument in arguments], catch_exceptions=False)
    assert ran.exit_code == 0, ran.output


def renew(cluster: Cluster, name: NodeName, authority: str = "ca") -> None:
    """Renew a node's certificate by the steps in docs/operate.md."""
    certificate = cluster.configs[name].identity.certificate
    folder, fresh = certificate.parents[1], certificate.with_name("new.pem")
    run("renew", "--config", folder / "node.toml")
    run("issue", "--renew", "--ca", folder.parent / authority, "--out", fresh, certificate.with_suffix(".csr"))
    run("install", "--config", folder / "node.toml", fresh)


@on_virtual_time
async def test_revoked_node_is_rejected_by_all_peers_until_renewed(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.reaches(1)
        authority = cluster.folder / "c" / "ca"
        run("revoke", "--ca", authority, OUT)
        honest = cluster.configs.keys() - {OUT}
        cluster["node1"].revoke((authority / "revoked.pem").read_bytes())
        await cluster.until(lambda: all(cluster[name].status().peers[OUT] == "down" for name in honest))
        await cluster.until(lambda: OUT in cluster.faults(), within_s=90)
        [fault] = cluster.faults()[OUT]
        assert fault.startswith("certificate: it is revoked")
        shown = CliRunner().invoke(pki, ["show", "--config", str(cluster.folder / "c" / OUT / "node.toml")])
        assert "REVOKED" in shown.stdout.splitlines()[1]
        assert {line.node for line in cluster.said("newer revocation list")} >= honest - {"node1"}
        await cluster.advances(2, *honest)
        assert cluster.lineage[-1].updates == 3
        # With a new certificate it participates again.
        renew(cluster, OUT)
        await cluster.until(lambda: all(cluster[name].status().peers[OUT] == "up" for name in honest))
        await cluster.advances(2)
        assert cluster.lineage[-1].updates == 4


@on_virtual_time
async def test_certificate_is_renewed_without_restart(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        mesh = cluster.network.meshes["node1"]
        before = mesh.identity.serial
        renew(cluster, "node1")
        await cluster.until(lambda: mesh.identity.serial != before)
        assert cluster.said("certificate renewed", "node1")
        await cluster.advances(2)
        assert cluster.lineage[-1].updates == 3


@on_virtual_time
async def test_ca_is_rotated_while_cluster_trains(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        folder = cluster.folder / "c"
        run("create", "p2pfl", folder / "new", "--after", folder / "ca" / "ca.pem")
        meshes = cluster.network.meshes
        for trusted, count in (("both.pem", 2), ("ca.pem", 1)):
            for name, config in cluster.configs.items():
                shutil.copy(folder / "new" / trusted, config.identity.ca)
                await cluster.until(lambda name=name: len(meshes[name].identity.trust.authorities) == count)  # type: ignore[misc]  # noqa: B023
                await cluster.advances(1)
            for name in cluster.configs if trusted == "both.pem" else ():
                renew(cluster, name, "new")
                await cluster.advances(1)
        assert not cluster.faults()
        assert cluster.lineage[-1].updates == 3
        former, certificate = read_certificate(folder / "ca" / "ca.pem"), cluster.configs["node0"].identity.certificate
        assert not is_issued_by(read_certificate(certificate), former)
        cluster.kill("node1")
        cluster.start("node1")
        await cluster.advances(2)
        assert cluster.lineage[-1].updates == 3
