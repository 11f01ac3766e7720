"""Certificate revocation, renewal and CA rotation on running nodes."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.pki import pki
from appliance.cluster.pki.certificates import is_issued_by
from appliance.cluster.pki.identity import read_certificate
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.credentials_helpers import renew, run_pki
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.members_helpers import configure_as_joining
from tests.simulated.virtual.operators import submit_request

REVOKED = "node3"


@pytest.mark.release
@on_virtual_time
async def test_revoked_node_is_rejected_by_all_peers_until_renewed(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        authority = cluster.folder / "c" / "ca"
        run_pki("revoke", "--ca", authority, REVOKED)
        honest = cluster.configs.keys() - {REVOKED}
        cluster["node1"].revoke((authority / "revoked.pem").read_bytes())
        await cluster.until(lambda: all(cluster[name].status().peers[REVOKED] == "down" for name in honest))
        await cluster.until(lambda: REVOKED in cluster.faults(), within_s=90)
        [fault] = cluster.faults()[REVOKED]
        assert fault.startswith("certificate: it is revoked")
        result = CliRunner().invoke(pki, ["show", "--config", str(cluster.folder / "c" / REVOKED / "node.toml")])
        assert "REVOKED" in result.stdout.splitlines()[1]
        assert {line.node for line in cluster.find_logs("newer revocation list")} >= honest - {"node1"}
        await cluster.run_rounds(2, *honest)
        assert cluster.lineage[-1].updates == 3
        # With a new certificate it participates again.
        renew(cluster, REVOKED)
        await cluster.until(lambda: all(cluster[name].status().peers[REVOKED] == "up" for name in honest))
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 4


@on_virtual_time
async def test_certificate_is_renewed_without_restart(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        mesh = cluster.network.meshes["node1"]
        before = mesh.identity.serial
        renew(cluster, "node1")
        await cluster.until(lambda: mesh.identity.serial != before)
        assert cluster.find_logs("certificate renewed", "node1")
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 3


@pytest.mark.release
@on_virtual_time
async def test_ca_is_rotated_while_cluster_trains(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        directory = cluster.folder / "c"
        run_pki("create", "p2pfl", directory / "new", "--after", directory / "ca" / "ca.pem")
        meshes = cluster.network.meshes
        for trusted, count in (("both.pem", 2), ("ca.pem", 1)):
            for name, config in cluster.configs.items():
                shutil.copy(directory / "new" / trusted, config.identity.ca)
                await cluster.until(lambda name=name: len(meshes[name].identity.trust.authorities) == count)  # type: ignore[misc]  # noqa: B023
                await cluster.run_rounds(1)
            for name in cluster.configs if trusted == "both.pem" else ():
                renew(cluster, name, "new")
                await cluster.run_rounds(1)
        assert not cluster.faults()
        assert cluster.lineage[-1].updates == 3
        former, certificate = (
            read_certificate(directory / "ca" / "ca.pem"),
            cluster.configs["node0"].identity.certificate,
        )
        assert not is_issued_by(read_certificate(certificate), former)
        cluster.kill("node1")
        cluster.start("node1")
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 3


@pytest.mark.release
@on_virtual_time
async def test_node_joins_after_ca_rotation_under_the_same_leader(tmp_path: Path) -> None:
    """The log and the leader's election QC are signed with certificates that the new node has no reason to trust."""
    async with running(tmp_path, nodes=4, start=False) as cluster:
        request, directory = configure_as_joining(cluster, "node3"), cluster.folder / "c"
        cluster.start("node0", "node1", "node2")
        await cluster.wait_for_round(1)
        run_pki("create", "p2pfl", directory / "new", "--after", directory / "ca" / "ca.pem")
        for bundle in ("both.pem", "ca.pem"):
            for config in cluster.configs.values():
                shutil.copy(directory / "new" / bundle, config.identity.ca)
            await cluster.run(7)
            for name in cluster.configs if bundle == "both.pem" else ():
                renew(cluster, name, "new")
            await cluster.run(7)
        cluster.start("node3")
        await submit_request(cluster, "node0", request)
        await cluster.until(lambda: "node3" in cluster["node0"].members().voters)
        await cluster.until(lambda: cluster.lineage[-1].updates == 4)
        assert not cluster.find_logs("consensus rejected")
