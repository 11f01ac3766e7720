"""Configuration reload on a running node."""

from datetime import timedelta
from pathlib import Path

import msgspec

from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time


@on_virtual_time
async def test_reload_applies_training_hours_without_restart(tmp_path: Path) -> None:
    """Rounds skip a node outside its hours without waiting for the deadline, and include it after the reload."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=0, deadline_s=600), start=False) as cluster:
        opens = cluster._clock_origin[0] + timedelta(hours=2)
        cluster.configure_trainer("node2", hours=(f"{opens:%H:%M}-{opens + timedelta(hours=1):%H:%M}",))
        cluster.start()
        await cluster.wait_for_round(2)
        assert {model.updates for model in cluster.lineage[1:]} == {2}
        assert f"training hours (next: {opens:%H:%M})" in str(cluster["node2"].status().waiting)
        assert not cluster.find_logs("training for round", "node2")
        cluster.configure_trainer("node2", hours=())
        timing = msgspec.structs.replace(cluster.configs["node2"].consensus, period_s=500.0)
        cluster.configure(["node2"], consensus=timing)
        result = cluster["node2"].reload()
        assert result.applied[0].startswith("trainer.hours: ")
        assert result.at_restart == ["consensus.period_s"]
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
