"""Rounds and failover with messages so large that they are spooled to disk."""

from pathlib import Path

from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time


@on_virtual_time
async def test_rounds_with_spooled_messages_survive_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        cluster.network.spool_threshold = 100  # every update and every model
        await cluster.wait_for_round(2)
        assert all(model.updates == 3 for model in cluster.lineage[1:])
        cluster.kill(await cluster.wait_for_leader())
        await cluster.run_rounds(2)
        for process in cluster.processes.values():
            assert not list((process.config.state / "arriving").iterdir()), "a spool file is not anonymous"
        assert not cluster.faults()
        assert cluster.network.spooled > 20
