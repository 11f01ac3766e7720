"""Whole nodes with their own trust anchors: admission, removal, updates, migration, restore and recovery."""

import shutil
from pathlib import Path

import pytest

from appliance.cluster.pki.trust_store import revoke
from appliance.cluster.raft.messages import QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.node.membership.identities import verify_cluster_file
from appliance.protocol.members import MemberRecord
from appliance.protocol.operator_requests import AddMember, RemoveMember, UpdateMember
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request
from tests.simulated.virtual.recovery_helpers import recover
from tests.simulated.virtual.trust_anchors_helpers import (
    FOUNDERS,
    found,
    install_certificate,
    membership,
    rotate_consensus_key,
    update,
)


def events(cluster: Cluster, name: NodeName = "node0") -> list[tuple[str, str, tuple[NodeName, ...]]]:
    return [(event.kind, event.node, event.by) for event in cluster[name]._core.studies.member_requests.events]


@pytest.mark.release
@on_virtual_time
async def test_one_member_cannot_take_the_cluster_over(tmp_path: Path) -> None:
    """node0 tries what the holder of a shared CA can do: add a node of its own, and remove founders with its help."""
    async with running(tmp_path, nodes=5, start=False) as cluster:
        consortium = await found(cluster)
        before, address = membership(cluster), cluster.configs["node4"].me
        consortium.join("node4", consortium.export("node0"))
        cluster.start("node4")
        with pytest.raises(OperatorError, match="own trust anchor"):
            await submit_request(cluster, "node0", AddMember("node4", address.host, address.mesh_port))
        await consortium.admit("node4", by=["node0", "node0", "node1"])
        for victim in ("node2", "node3"):
            await submit_request(cluster, "node0", RemoveMember(victim))
            await submit_request(cluster, "node1", RemoveMember(victim))
        with pytest.raises(OperatorError, match="not a member"):
            await submit_request(cluster, "node4", RemoveMember("node2"))
        victim_serial = cluster["node2"]._services.credentials.identity.serial
        cluster["node0"].revoke(
            revoke(consortium.authorities["node0"], [victim_serial], revoke(consortium.authorities["node0"], [])).der
        )
        await cluster.run_rounds(3, *FOUNDERS)
        assert all(membership(cluster, name) == before for name in FOUNDERS)
        assert cluster.lineage[-1].updates == 4
        assert cluster["node3"].members().removals["node2"] == ["node0", "node1"]

        # Its CA certifies another member's name, but nobody accepts that certificate.
        await cluster.stop("node3")
        install_certificate(cluster, "node3", consortium.authorities["node0"])
        cluster.start("node3")
        await cluster.run(10)
        assert all(cluster[name].status().peers["node3"] == "down" for name in FOUNDERS[:3])
        assert any(fault.startswith("trust anchor") for fault in cluster.faults()["node3"])


@pytest.mark.release
@pytest.mark.parametrize("compact_after", [8, 4096])
@on_virtual_time
async def test_majority_admits_a_node_after_keys_and_addresses_have_changed(tmp_path: Path, compact_after: int) -> None:
    async with running(tmp_path, nodes=5, start=False, compact_after=compact_after) as cluster:
        consortium = await found(cluster)
        founding = consortium.export("node0")
        for name in FOUNDERS:
            install_certificate(cluster, name, consortium.authorities[name])
            await rotate_consensus_key(cluster, name)
        await update(cluster, "node2", address="moved.example 443 7001")
        await cluster.until(lambda: cluster["node1"].members().voters["node2"].host == "moved.example")
        consortium.join("node4", founding)  # it learns the later changes from the leader
        cluster.start("node4")
        await consortium.admit("node4", by=FOUNDERS[1:])
        await cluster.until(lambda: all("node4" in node.members().voters for node in cluster.up.values()))
        await cluster.until(lambda: cluster.lineage[-1].updates == 5)
        assert events(cluster, "node4") == events(cluster)
        assert events(cluster)[-1] == ("added", "node4", FOUNDERS[1:])
        export = consortium.export("node4")
        verify_cluster_file(export)
        assert (export.fingerprint, export.latest.key) == (founding.fingerprint, membership(cluster).key)

        for name in ("node0", "node1", "node4"):
            assert "node3" in membership(cluster).names
            await submit_request(cluster, name, RemoveMember("node3"))
        await cluster.until(lambda: not cluster["node3"]._core.is_member)
        assert events(cluster)[-1] == ("removed", "node3", ("node0", "node1", "node4"))


@on_virtual_time
async def test_member_revokes_its_own_certificate_and_a_majority_replaces_its_anchor(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        consortium = await found(cluster)
        authority, others = consortium.authorities["node3"], FOUNDERS[:3]
        serial = cluster["node3"]._services.credentials.identity.serial
        cluster["node0"].revoke(revoke(authority, [serial], revoke(authority, [])).pem)
        await cluster.until(lambda: all(cluster[name].status().peers["node3"] == "down" for name in others))
        await cluster.stop("node1")
        cluster.start("node1")
        await cluster.run(10)
        assert cluster["node1"].status().peers["node3"] == "down"
        install_certificate(cluster, "node3", authority)
        await cluster.until(lambda: all(cluster[name].status().peers["node3"] == "up" for name in others))

        await cluster.stop("node3")
        record = consortium.create_member("node3").record
        with pytest.raises(OperatorError, match="majority"):
            await submit_request(cluster, "node0", UpdateMember(record))
        await cluster.wait_for_leader()
        await consortium.admit("node3", by=others, replaces=True)
        await cluster.until(lambda: membership(cluster).entries["node3"] == record)
        cluster.start("node3")
        await cluster.until(lambda: "node3" in cluster.up and membership(cluster, "node3").entries["node3"] == record)
        cluster.kill("node0")
        await cluster.run_rounds(2)
        assert events(cluster, "node3")[-1] == ("replaced", "node3", others)


@pytest.mark.release
@on_virtual_time
async def test_cluster_migrates_while_it_trains_and_the_shared_ca_loses_its_power(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        consortium, shared = Consortium(cluster), membership(cluster)
        stolen = {name: cluster[name]._services.signer for name in FOUNDERS}
        file = consortium.found(migrates=True)
        for name in FOUNDERS:
            assert not membership(cluster, "node3").is_anchored
            await cluster.stop(name)
            cluster.start(name)
            await cluster.run_rounds(1)

        def is_complete() -> bool:
            records = [record for name in FOUNDERS for record in membership(cluster, name).anchored_records.values()]
            return len(records) == 16 and not any(record.accepts_shared_ca for record in records)

        await cluster.until(is_complete)
        await cluster.run_rounds(2)
        assert (cluster.lineage[-1].updates, cluster.faults()) == (4, {})
        assert ("migrated", "", FOUNDERS) in events(cluster)
        export = consortium.export("node1")
        verify_cluster_file(export)
        assert export.fingerprint == file.fingerprint

        await cluster.stop("node1")
        cluster.start("node1")
        await cluster.run_rounds(1)
        raft, trust = cluster["node1"]._services.consensus._raft, cluster["node1"]._services.credentials.trust
        assert trust.identify(stolen["node2"]._identity()._certificate) is None
        for key in (shared.key, file.migration.key, raft.voters.key):
            vote = Vote("vote", key, raft.log.last_point, raft.term + 1, "node0")
            forged = QuorumCertificate(vote, {name: each.sign(encode_vote(vote)) for name, each in stolen.items()})
            assert raft._voters.verify(forged) is None

        # A node that starts from nothing replays the entries of the shared CA without trusting it.
        await submit_request(cluster, "node3", RemoveMember("node3"))
        await cluster.stop("node3")
        shutil.rmtree(cluster.state_dirs["node3"])
        cluster.allow_file_loss()
        await cluster.until(lambda: "node3" not in membership(cluster).names)
        consortium.join("node3", consortium.export("node0"), migrates=True)
        cluster.start("node3")
        await consortium.admit("node3", by=["node0", "node1"])
        await cluster.until(lambda: "node3" in membership(cluster).voters)
        await cluster.run_rounds(3)
        assert (cluster.lineage[-1].updates, cluster.faults()) == (4, {})


@pytest.mark.release
@pytest.mark.parametrize("has_anchors", [True, False])
@on_virtual_time
async def test_restored_node_signs_nothing_until_it_is_a_learner(tmp_path: Path, has_anchors: bool) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        if has_anchors:
            Consortium(cluster).found()
        cluster.start()
        await cluster.wait_for_round(1)
        backup = cluster.copy("node2")
        cluster.allow_file_loss()
        for count in (1, 2):  # the first demotion, which is in the log, must not count for the second restore
            await cluster.run_rounds(2)
            cluster.kill("node2")
            cluster.state_dirs["node2"] = state = cluster.copy("node2", backup)
            (state / RESTORED_MARKER).touch()
            cluster.kill("node3")
            cluster.start("node2")
            committed = len(cluster.lineage)
            await cluster.run(15)
            assert len(cluster.lineage) == committed
            assert any(fault.startswith("restore") for fault in cluster.faults()["node2"])
            cluster.start("node3")
            await cluster.until(lambda: not (state / RESTORED_MARKER).exists())  # noqa: B023 - awaited at once
            await cluster.until(lambda: "node2" in membership(cluster, "node2").voters)
            assert events(cluster) == [("demoted", "node2", ("node2",))] * count
        await cluster.run_rounds(3)
        assert (cluster.lineage[-1].updates, cluster.faults()) == (4, {})


@pytest.mark.release
@on_virtual_time
async def test_survivors_keep_their_anchors_through_a_recovery(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        consortium = await found(cluster)
        await rotate_consensus_key(cluster, "node2")
        consortium.join("node0", consortium.export("node2"))
        await submit_request(cluster, "node0", RemoveMember("node3"))
        for name in FOUNDERS:
            cluster.kill(name)
        recover(cluster, "node0")
        shutil.rmtree(cluster.state_dirs["node1"] / "consensus")
        cluster.start("node0")
        await cluster.wait_for_leader()
        consortium.join("node1", consortium.export("node0"))
        cluster.start("node1")
        await consortium.admit("node1", by=["node0"])
        await cluster.until(lambda: "node1" in membership(cluster).voters)
        assert events(cluster)[-2:] == [("recovered", "node0", ("node0",)), ("added", "node1", ("node0",))]
        await consortium.admit("node3", by=["node0"])
        await cluster.run(5)
        assert membership(cluster).names == {"node0", "node1"}

        fingerprint = consortium.export("node1").fingerprint
        assert fingerprint == consortium.export("node0").fingerprint
        for name in ("node0", "node1"):
            cluster.kill(name)
        recover(cluster, "node0")
        cluster.start("node0")
        await cluster.wait_for_leader()
        assert consortium.export("node0").fingerprint != fingerprint


@pytest.mark.release
@on_virtual_time
async def test_member_of_a_shared_ca_changes_its_address(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        await submit_request(cluster, "node1", UpdateMember(MemberRecord("moved.example 443 7001")))
        await cluster.until(
            lambda: all(node.members().voters["node1"].mesh_port == 443 for node in cluster.up.values())
        )
        await cluster.run_rounds(2)
        assert events(cluster) == [("updated", "node1", ("node1",))]
        assert {name: faults[0].partition(":")[0] for name, faults in cluster.faults().items()} == {"node1": "address"}


@pytest.mark.release
@on_virtual_time
async def test_one_of_two_nodes_rejoins_after_a_restore_but_two_restored_ones_elect_nobody(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=2) as cluster:
        await cluster.wait_for_round(1)
        backups = {name: cluster.copy(name) for name in cluster.configs}
        cluster.allow_file_loss()

        def restore(name: NodeName) -> None:
            cluster.kill(name)
            cluster.state_dirs[name] = cluster.copy(name, backups[name])
            (cluster.state_dirs[name] / RESTORED_MARKER).touch()

        await cluster.run_rounds(2)
        restore("node1")
        cluster.start()
        await cluster.until(lambda: events(cluster) and "node1" in membership(cluster).voters)
        await cluster.run_rounds(2)
        for name in cluster.configs:
            restore(name)
        cluster.start()
        await cluster.run(20)
        assert cluster.leader is None
        assert all(any(fault.startswith("restore") for fault in cluster.faults()[name]) for name in cluster.configs)


@pytest.mark.release
@pytest.mark.parametrize("is_restored", [False, True])
@on_virtual_time
async def test_node_that_joins_with_an_export_rejects_no_entry(tmp_path: Path, is_restored: bool) -> None:
    async with running(tmp_path, nodes=5, start=False) as cluster:
        consortium, name = await found(cluster), "node3" if is_restored else "node4"
        if is_restored:
            await cluster.stop(name)
            cluster.allow_file_loss()
            shutil.rmtree(cluster.state_dirs[name] / "consensus")
            (cluster.state_dirs[name] / RESTORED_MARKER).touch()
        consortium.join(name, consortium.export("node0"))
        cluster.start(name)
        await consortium.admit(name, by=() if is_restored else FOUNDERS[1:])
        await cluster.until(lambda: events(cluster) and name in membership(cluster).voters)
        await cluster.run_rounds(2)
        assert not cluster.find_logs("rejecting entry")
