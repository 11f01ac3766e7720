"""Amnesia faults: a restart with empty or outdated state is reported, and no committed model is replaced."""

import re
import shutil
from pathlib import Path

import pytest

from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time


@pytest.mark.release
@pytest.mark.parametrize("restored", [False, True])
@on_virtual_time
async def test_amnesia_fault_does_not_overwrite_committed_models(tmp_path: Path, restored: bool) -> None:
    async with running(tmp_path, nodes=3, seed=1) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        forgetful, away = (name for name in cluster.configs if name != leader)
        backup = cluster.copy(forgetful, cluster.processes[forgetful].config.state)
        await cluster.wait_for_round(3)
        cluster.allow_file_loss()
        cluster.kill(away)
        await cluster.wait_for_round(5)  # committed on two of three disks, one of which is about to lose it
        cluster.kill(forgetful)
        cluster.kill(leader)
        if restored:
            cluster.state_dirs[forgetful] = backup
        else:
            shutil.rmtree(cluster.state_dirs[forgetful])
        cluster.start(forgetful, away)
        committed = len(cluster.lineage)
        await cluster.run(30)
        assert len(cluster.lineage) == committed, "two nodes committed without the latest commit certificate"
        assert re.search(rf"log of {forgetful}: .*rolled back", str(cluster.faults()))
        cluster.start(leader)
        await cluster.run_rounds(2, within_s=240)
        await cluster.until(lambda: not cluster.faults())


@pytest.mark.release
@on_virtual_time
async def test_erased_log_is_replicated_again_and_counts_towards_quorum(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=Rounds(interval_s=10.0, deadline_s=60.0)) as cluster:
        await cluster.wait_for_round(3)
        leader = await cluster.wait_for_leader()
        emptied, *others = (name for name in cluster.configs if name != leader)
        cluster.allow_file_loss()
        cluster.kill(emptied)
        shutil.rmtree(cluster.state_dirs[emptied])
        cluster.start(emptied)
        await cluster.until(
            lambda: len(cluster.find_logs(f"log of {emptied}: it was rolled back")) >= len(cluster.configs) - 1
        )
        await cluster.until(lambda: not cluster.faults())
        cluster.kill(others[0])
        await cluster.run_rounds(2, within_s=240)
