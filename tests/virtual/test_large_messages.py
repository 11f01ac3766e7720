"""Rounds and failover with messages so large that they are spooled to disk."""

from pathlib import Path

from tests.virtual.cluster import running
from tests.virtual.loop import on_virtual_time


@on_virtual_time
async def test_rounds_with_spooled_messages_survive_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        cluster.network.large = 100  # every update and every model
        await cluster.reaches(2)
        assert all(model.updates == 3 for model in cluster.lineage[1:])
        cluster.kill(await cluster.led())
        await cluster.advances(2)
        for life in cluster.lives.values():
            assert not list((life.config.state / "arriving").iterdir()), "a spool file is not anonymous"
        assert not cluster.faults()
        assert cluster.network.filed > 20
