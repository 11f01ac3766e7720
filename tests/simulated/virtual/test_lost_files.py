"""Lost or corrupt files that a round needs are recreated, or the operator is told what to do."""

from pathlib import Path

import pytest

from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.protocol.operator_requests import RollBack
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request


@pytest.mark.ci_cases("deleted")
@pytest.mark.parametrize(
    "damage", [b"", b"p2pfl-node kept update 1\nrubbish", None], ids=["empty", "garbage", "deleted"]
)
@on_virtual_time
async def test_lost_or_corrupt_pending_update_is_retrained(tmp_path: Path, damage: bytes | None) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        name = next(name for name in cluster.configs if name != cluster.leader)
        await cluster.until(lambda: cluster[name]._core.participant.phase is ParticipantPhase.FINISHED)
        round_ = cluster.lineage[-1].round + 1
        pending = cluster.processes[name].config.state / "update" / "update"
        cluster.allow_file_loss()
        if damage is None:
            pending.unlink()
        else:
            pending.write_bytes(damage)
        await cluster.wait_for_round(round_, within_s=30)
        assert cluster.lineage[round_].updates == len(cluster.configs)
        assert cluster.find_logs(f"repeating training for round {round_}", name)
        assert cluster.find_logs("the pending update is lost", name)


@on_virtual_time
async def test_rollback_recovers_from_loss_of_latest_model_on_all_nodes(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(4)
        head = cluster.lineage[-1]
        for name in cluster.configs:
            cluster.kill(name)
        cluster.allow_file_loss()
        for state in cluster.state_dirs.values():
            (state / "models" / f"{head.digest.removeprefix('sha256:')}.safetensors").unlink(missing_ok=True)
        cluster.start()
        leader = await cluster.wait_for_leader()
        await cluster.run(30)
        waiting = cluster[leader].status().waiting
        assert any("p2pfl-node model rollback" in wait.reason for wait in waiting), waiting
        await submit_request(cluster, leader, RollBack(head.version - 1))
        await cluster.run_rounds(3)
        assert cluster.lineage[head.version + 1].rolled_back_to == head.version - 1
