"""Corrupt or unwritable state is always reported, and never loses a global model."""

import asyncio
import errno
from pathlib import Path
from random import Random

import pytest

from appliance.common.errors import DiskFullError, OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time

LONG_DEADLINE = Rounds(interval_s=0, deadline_s=600)
"""A round that waits for this deadline times the test out."""


async def wait_for_exit_error(cluster: Cluster, name: NodeName) -> str:
    """Wait until a node exits with an error, and return the message."""
    process = cluster.processes.pop(name)
    assert process.task is not None
    with pytest.raises(OperatorError) as raised:
        await asyncio.wait_for(process.task, 60)
    cluster.network.disconnect(name)
    return str(raised.value)


def flip_byte(file: Path, offset: int) -> bytes:
    """Invert one byte, and return the file's new content."""
    content = bytearray(file.read_bytes())
    content[offset] ^= 0xFF
    file.write_bytes(content)
    return bytes(content)


@on_virtual_time
async def test_node_refuses_to_start_with_corrupt_consensus_log(tmp_path: Path) -> None:
    """The entries after the corruption were acknowledged. Dropping them could elect a leader that lacks a commit."""
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.wait_for_round(2)
        await cluster.stop("node0")
        file = cluster.state_dirs["node0"] / "consensus" / "log"
        content = flip_byte(file, file.stat().st_size // 2)
        cluster.start("node0")
        message = await wait_for_exit_error(cluster, "node0")
        assert message.startswith(f"{file} is corrupt at byte ")
        assert "p2pfl-node member remove" in message
        assert file.read_bytes() == content


@on_virtual_time
async def test_torn_tail_of_consensus_log_is_truncated(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.wait_for_round(2)
        await cluster.stop("node0")
        file = cluster.state_dirs["node0"] / "consensus" / "log"
        whole = file.read_bytes()
        file.write_bytes(whole + whole[:37])
        cluster.start("node0")
        await cluster.run_rounds(2)


@on_virtual_time
async def test_corrupt_models_are_fetched_again(tmp_path: Path) -> None:
    """The leader and a follower both recover the latest model from the one intact copy (invariant 3)."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=30, deadline_s=600)) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        follower = next(name for name in cluster.configs if name != leader)
        await cluster.run(10)  # the next round has not begun
        cluster.allow_file_loss()
        for name in (leader, follower):
            for file in (cluster.state_dirs[name] / "models").glob("*.safetensors"):
                flip_byte(file, -1)
        await cluster.run_rounds(1, within_s=60)
        for name in (leader, follower):
            assert cluster.find_logs("did not match its digest", name)
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
        await cluster.until(lambda: not cluster.faults())


@on_virtual_time
async def test_single_node_reports_corrupt_model(tmp_path: Path) -> None:
    """It has no peer to fetch the model from, so it reports a fault and waits."""
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.wait_for_round(2)
        await cluster.stop("node0")
        for file in (cluster.state_dirs["node0"] / "models").glob("*.safetensors"):
            file.write_bytes(b"damaged")
        cluster.allow_file_loss()
        cluster.start("node0")
        await cluster.until(lambda: cluster.find_logs("did not match its digest"))
        await cluster.until(cluster.faults)


@on_virtual_time
async def test_corrupt_pending_update_is_quarantined_and_retrained(tmp_path: Path) -> None:
    def training_s(random: Random, name: NodeName) -> float:
        return 30.0 if name == "node0" else random.uniform(0.2, 0.5)

    async with running(tmp_path, nodes=3, training_s=training_s, rounds=LONG_DEADLINE) as cluster:
        pending = {name: cluster.state_dirs[name] / "update" / "update" for name in ("node1", "node2")}
        await cluster.until(lambda: all(file.exists() for file in pending.values()))
        name = next(name for name in pending if name != cluster.leader)
        cluster.kill(name)
        file = cluster.state_dirs[name] / "update" / "update"
        file.write_bytes(file.read_bytes()[:-9])
        trained = len(cluster.find_logs("training for round", name))
        cluster.allow_file_loss()
        cluster.start(name)
        await cluster.until(lambda: len(cluster.find_logs("training for round", name)) > trained)
        assert cluster.find_logs(f"{file} is corrupt; it was moved to update.unreadable", name)
        await cluster.run_rounds(1)


@pytest.mark.parametrize("role", ["follower", "leader"])
@on_virtual_time
async def test_rounds_continue_if_one_node_cannot_store_models(tmp_path: Path, role: str) -> None:
    """A follower reports the fault. A leader also transfers leadership, and its successor commits the round."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=0, deadline_s=3)) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        name = leader if role == "leader" else next(name for name in cluster.configs if name != leader)
        services = cluster[name]._services

        def fail(*_: object) -> None:
            raise DiskFullError(f"can't write to {cluster.state_dirs[name]}: no space left")

        put, save = services.models.put, services.participant_jobs._updates.save
        services.models.put = services.participant_jobs._updates.save = fail  # type: ignore[assignment, method-assign]
        await cluster.until(lambda: str(cluster.state_dirs[name]) in str(cluster.faults().get(name)))
        if name == leader:
            await cluster.until(lambda: cluster.leader not in {None, name})
        await cluster.run_rounds(2, *cluster.configs.keys() - {name})

        services.models.put, services.participant_jobs._updates.save = put, save  # type: ignore[method-assign]
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
        await cluster.until(lambda: not cluster.faults())


@on_virtual_time
async def test_node_with_full_disk_resumes_when_space_is_freed(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        cluster.full_disks.add(leader)
        await cluster.until(lambda: cluster.find_logs("waiting for space", leader))
        await cluster.run_rounds(2, *cluster.configs.keys() - {leader})
        cluster.full_disks.clear()
        await cluster.until(lambda: cluster.find_logs("space is available again", leader))
        await cluster.run_rounds(2)
        assert not cluster.faults()


@on_virtual_time
async def test_node_exits_with_error_if_consensus_log_is_unwritable(tmp_path: Path) -> None:
    """It must not acknowledge state that is not durable. After a restart it continues."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=0, deadline_s=3)) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        name = next(name for name in cluster.configs if name != leader)

        def broken() -> None:
            raise OSError(errno.EIO, "Input/output error")

        cluster.processes[name].disk.write = broken  # type: ignore[method-assign]
        message = await wait_for_exit_error(cluster, name)
        assert message.startswith(f"can't write {cluster.state_dirs[name] / 'consensus' / 'log'}: ")
        await cluster.run_rounds(1)
        cluster.start(name)
        await cluster.run_rounds(1)


@on_virtual_time
async def test_node_restored_from_old_backup_is_detected_and_catches_up(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        name = next(name for name in cluster.configs if name != leader)
        cluster.kill(name)
        backup = cluster.copy(name)
        cluster.start(name)
        await cluster.run_rounds(5)
        cluster.kill(name)
        cluster.state_dirs[name] = backup
        cluster.allow_file_loss()
        cluster.start(name)
        await cluster.until(
            lambda: (
                {line.node for line in cluster.find_logs(f"log of {name}: it was rolled back")}
                == {*cluster.configs} - {name}
            )
        )
        await cluster.until(lambda: not cluster.faults())
        cluster.kill(await cluster.wait_for_leader())
        await cluster.run_rounds(1)
